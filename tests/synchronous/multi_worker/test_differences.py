"""The warning that names what differs from one process, on two workers."""

import keras
import pytest
import tensorflow as tf

import tfdist_ext
from tests.support.tiers import short
from tests.synchronous.multi_worker.agreement import logged

pytestmark = pytest.mark.processes


def warned(paths, case):
    options = {
        "FILE": {"transfer_dtype": "bfloat16"},
        "OFF": {"compression": tfdist_ext.TopK(fraction=0.1)},
    }.get(case, {})
    strategy = tfdist_ext.MultiWorkerMirroredStrategy(**options)
    with strategy.scope():
        model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(20000)])
        model.compile("sgd", "mse")
    data = tf.data.TextLineDataset(paths).map(lambda line: (tf.strings.to_number([line]),) * 2).batch(4)
    if case == "EXAMPLE":
        data = tfdist_ext.data.shard_examples(data)
    elif case == "FUNCTION":
        data = strategy.distribute_datasets_from_function(
            lambda context: data.shard(2, context.input_pipeline_id)
        )
    else:
        policy = tf.data.Options()
        policy.experimental_distribute.auto_shard_policy = tf.data.experimental.AutoShardPolicy[case]
        data = data.with_options(policy)
    with logged() as lines:
        model.fit(data, epochs=2, shuffle=False, verbose=0)
    return [line for line in lines if "differ from one process" in line]


CAUSES = {
    "FILE": ["sharded by file", "`transfer_dtype`"],
    "OFF": ["all examples", "`compression`"],
    "EXAMPLE": ["`shard_examples`"],
    "FUNCTION": ["its own dataset"],
    "DATA": [],
}


@pytest.mark.parametrize("case", short(["FILE"], CAUSES))
def test_only_the_leader_names_the_causes(worker_pool, tmp_path, case):
    paths = [tmp_path / "a", tmp_path / "b"]
    for index, path in enumerate(paths):
        path.write_text("".join(f"0.{index}{line}\n" for line in range(4)))
    leader, other = worker_pool.run(warned, paths=list(map(str, paths)), case=case)
    assert not other and len(leader) == bool(CAUSES[case])
    assert all(cause in leader[0] for cause in CAUSES[case]), leader
