"""Tells a call of `fit` from another one that has finished in the same directory, such as an earlier fold or trial."""

from __future__ import annotations

from tfdist_ext._src.checkpoint.format.saved_settings import changes
from tfdist_ext._src.checkpoint.format.saved_state import SavedState
from tfdist_ext._src.checkpoint.resume import edits
from tfdist_ext._src.checkpoint.resume.plan import Call, Process
from tfdist_ext._src.checkpoint.state.input_changes import DATA, FILES, InputDescription
from tfdist_ext._src.checkpoint.state.training_state import TrainingState
from tfdist_ext._src.checkpoint.tensors import object_graph
from tfdist_ext._src.step.inputs import generated_seed


def differences(
    state: TrainingState, finished: SavedState, call: Call, process: Process, *, is_matched: bool
) -> list[str]:
    """Returns a phrase for each difference between a call that starts and the one of a checkpoint.

    Args:
        state: The state of the call.
        finished: The summary of the checkpoint.
        call: The call.
        process: What preceded it.
        is_matched: See `Fit`.
    """
    assert state.position is not None and state.settings is not None
    # The input of a later call may be computed from weights that a restart lacks.
    is_comparable = (
        not is_matched if call.number == 1 else call.needs_final_states or call.required is not None
    )
    is_same_platform = finished.platform == state.platform
    if not is_comparable or not (is_same_platform or (call.number == 1 and finished.call)):
        return []
    found: dict[str, str] = {}
    if (
        finished.input
        and finished.input.description
        and not object_graph.matches("input", state.allow_missing)
    ):
        found = state.position.description.changes_since(
            InputDescription.from_plain(finished.input.description)
        )
        if generated_seed.is_in_force():
            found.pop("seed", None)
    if not is_same_platform:  # Another strategy describes the same model and transformations differently.
        found = {key: text for key, text in found.items() if key in (FILES, DATA)}
    if call.number == 1:
        found |= changes(state.settings.model, finished.settings.model) if is_same_platform else {}
        seeds = (finished.start or {}).get("seed"), edits.seeds_of(state.model)
        is_given = None not in seeds and not generated_seed.is_in_force()
        if is_given and seeds[0] != seeds[1] and not process.has_restored:
            found["weights"] = "the seeds of the initial weights"
    return list(found.values())
