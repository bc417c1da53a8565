"""Which batches of a pass are unread when somebody begins to read it?"""

from __future__ import annotations

from tfdist_ext._src.parameter_server.data.worker_iterator import WorkerIterator
from tfdist_ext._src.parameter_server.update_policies.leases import Leases
from tfdist_ext._src.parameter_server.update_policies.resharding import resharded

_MOST_AHEAD_FED = 4


def leases_of(data: WorkerIterator) -> Leases:
    """Returns the leases of a pass over the data: those that it has, or new ones that go on where a checkpoint stood.

    Args:
        data: The pass.
    """
    if data.leases is None:
        dataset = data.dataset
        # What the chief reads ahead for the fast it has to keep for the slow.
        is_fed = dataset.fed_by_chief is not None
        data.leases = Leases(
            dataset.num_shards, dataset.lengths, _MOST_AHEAD_FED if is_fed else None,
            is_pool=dataset.is_pool, looks_ahead=not is_fed,
        )  # fmt: skip
        state = data.saved_leases
        if state is not None:
            if len(state["shards"]) != dataset.num_shards:
                state = resharded(state, dataset.num_shards)
            pairs = zip(state["shards"], dataset.lengths, strict=True)
            shards = [{**shard, "end": shard["end"] if length is None else length} for shard, length in pairs]
            data.leases.load_state_dict({**state, "shards": shards})
            data.was_used = _used_in(state)
    return data.leases


def _used_in(state):
    positions = [shard["position"] for shard in state["shards"]]
    pending = {tuple(batch) for batch in state["pending"]}
    return lambda shard, position: position < positions[shard] and (shard, position) not in pending
