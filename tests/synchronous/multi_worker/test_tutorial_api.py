"""The calls of TensorFlow's synchronous tutorials work with the `tfdist_ext` prefix.

All inputs are 1 and all targets 0, so each SGD step with rate 1/4 halves the model's only weight.
"""

import keras
import pytest
import tensorflow as tf

import tfdist_ext

pytestmark = pytest.mark.processes


def create(kind, folder):
    if kind == "mirrored":
        strategy = tfdist_ext.MirroredStrategy(["CPU:0", "CPU:1"], tfdist_ext.ReductionToOneDevice())
    else:
        automatic = tfdist_ext.experimental.CommunicationImplementation.AUTO
        resolver = tfdist_ext.cluster_resolver.TFConfigClusterResolver()
        strategy = tfdist_ext.experimental.MultiWorkerMirroredStrategy(automatic, resolver)
        folder = f"{folder}/{strategy.cluster_resolver.task_id}"
    tf.io.gfile.makedirs(folder)
    with strategy.scope():
        model = keras.Sequential(
            [keras.Input((1,)), keras.layers.Dense(1, use_bias=False, kernel_initializer="ones")]
        )
        model.compile(keras.optimizers.SGD(0.25), "mse")
    return strategy, model, folder


def examples():
    return tf.data.Dataset.from_tensors(([1.0], [0.0])).repeat(8)


def fit_save_and_load(kind, folder):
    strategy, model, folder = create(kind, folder)
    callbacks = [
        keras.callbacks.BackupAndRestore(f"{folder}/backup"),
        keras.callbacks.TensorBoard(f"{folder}/logs"),
    ]
    model.fit(examples().batch(4), callbacks=callbacks, verbose=0)
    model.save(f"{folder}/model.keras")
    with tfdist_ext.OneDeviceStrategy("CPU:0").scope():
        loaded = keras.models.load_model(f"{folder}/model.keras")
        loaded.fit(examples().batch(4), verbose=0)
    loaded.export(f"{folder}/served", verbose=False)
    with strategy.scope():
        served = tf.saved_model.load(f"{folder}/served")
    x, _ = next(iter(strategy.experimental_distribute_dataset(examples().batch(4))))
    (outputs,) = strategy.run(served.signatures["serving_default"], (x,)).values()
    return float(tf.reduce_mean(strategy.gather(outputs, axis=0)))


def custom_loop(kind, folder):
    strategy, model, folder = create(kind, folder)

    def shard(context: tfdist_ext.InputContext):
        own = examples().shard(context.num_input_pipelines, context.input_pipeline_id)
        return own.batch(context.get_per_replica_batch_size(4))

    def on_replica(x, y):
        assert tfdist_ext.get_replica_context().strategy is tfdist_ext.get_strategy() is strategy
        with tf.GradientTape() as tape:
            loss = tf.nn.compute_average_loss(keras.losses.mean_squared_error(y, model(x)))
        model.optimizer.apply(tape.gradient(loss, model.weights), model.weights)
        return loss

    dataset = strategy.distribute_datasets_from_function(shard, tfdist_ext.InputOptions())

    @tf.function(input_signature=[dataset.element_spec])
    def step(batch):
        return strategy.reduce(tfdist_ext.ReduceOp.SUM, strategy.run(on_replica, batch), axis=None)

    assert [float(step(batch)) for batch in dataset] == [1.0, 0.25]
    manager = tf.train.CheckpointManager(tf.train.Checkpoint(model=model), folder, max_to_keep=1)
    manager.save()
    step(next(iter(dataset)))
    manager.restore_or_initialize()
    iterator = iter(dataset)
    while (batch := iterator.get_next_as_optional()).has_value():
        step(batch.get_value())
    return model.get_weights()[0].item()


@pytest.mark.parametrize("program", [custom_loop, pytest.param(fit_save_and_load, marks=pytest.mark.full)])
@pytest.mark.parametrize("kind", ["multi_worker", pytest.param("mirrored", marks=pytest.mark.full)])
def test_four_steps_halve_the_weight_four_times(worker_pool, tmp_path, program, kind):
    workers = 1 if kind == "mirrored" else 2
    found = worker_pool.run(
        program, num_workers=workers, devices=2 // workers, kind=kind, folder=str(tmp_path)
    )
    assert found == [1 / 16] * workers
