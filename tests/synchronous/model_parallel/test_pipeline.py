"""Pipeline parallelism equals one device in float64, follows its schedule, and has portable checkpoints."""

import functools

import keras
import numpy as np
import pytest

from tests.support.tiers import short
from tests.synchronous.mirrored import oracle
from tests.synchronous.model_parallel import pipelines
from tfdist_ext._src.cluster.run_records.analysis.run import Run
from tfdist_ext._src.cluster.run_records.analysis.trace import trace
from tfdist_ext._src.synchronous.pipeline import schedule
from tfdist_ext.testing import WorkerJobError

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("float64")]

TWO, THREE, FOUR = {"pipeline": 2}, {"pipeline": 3}, {"num_workers": 4}
ZERO, TENSORFLOW = {"shard_optimizer": True}, {"all_reduce": "tensorflow"}
# By name: the arguments of the strategy, the options of the program, and those that only the workers get.
CASES = {
    **{name: (TWO, {"model": name}, {}) for name in pipelines.MODELS if name != "random"},
    **{name: (TWO, {"optimizer": name}, {}) for name in ("everything", "lamb", "adafactor")},
    "sparse": (TWO, {"model": "sparse", "optimizer": "sgd"}, {}),
    "sum": (TWO, {"reduction": "sum", "weighted": True, "static": True}, {}),
    "weighted": (TWO, {"reduction": "mean_with_sample_weight", "weighted": True}, {}),
    "eager": (TWO, {}, {"run_eagerly": True}),
    "loop": (TWO, {}, {"steps_per_execution": 2}),
    "xla": (TWO, {}, {"jit_compile": True}),
    "three stages": (THREE, {}, {"num_workers": 3}),
    "data transformer": (TWO, {"model": "transformer"}, FOUR),
    "data dropout": (TWO, {"model": "dropout"}, FOUR),
    "data regularized": (TWO, {"model": "regularized"}, {"run_eagerly": True, **FOUR}),
    "data zero": (TWO | ZERO, {"model": "tied", "optimizer": "everything"}, FOUR),
    "data zero tensorflow": (TWO | ZERO | TENSORFLOW, {}, {"fresh": True, **FOUR}),
}
reference = functools.cache(functools.partial(pipelines.run, None))


@pytest.fixture
def run(worker_pool):
    return functools.partial(worker_pool.run, pipelines.on_workers, timeout_seconds=400, strategy=TWO)


@pytest.mark.full
def test_stages_do_not_change_16_bit_transfer(run):
    expected, _ = run(strategy={"transfer_dtype": "bfloat16"}, model="transformer")
    assert 1e-9 < oracle.largest_difference(expected, reference(model="transformer")) < 0.02
    for result in run(strategy={"transfer_dtype": "bfloat16", **TWO}, model="transformer", **FOUR):
        oracle.assert_same_run(result, expected, 1e-12)


@pytest.mark.parametrize("name", short(["dropout"], CASES))
def test_fit_evaluate_and_predict(name, run):
    strategy, options, of_workers = CASES[name]
    expected, results = reference(**options), run(strategy=strategy, **options, **of_workers)
    for result in results:
        oracle.assert_same_run(result, expected, 1e-12)
        assert len(result["timed"]) == (4 if "static" in options else 6)
        for event in result["timed"]:
            order = schedule.passes(*map(event.get, ("schedule", "stage", "num_stages", "num_micro_batches")))
            if (name, event["stage"]) == ("frozen", 0):
                order = [one for one in order if one[0] == "forward"]
            assert [(span["name"], span["micro_batch"]) for span in event["spans"]] == list(order)
    shared = pipelines.VOCABULARY * pipelines.WIDTH if options.get("model") == "tied" else 0
    assert (
        sum(one["num_weights"] for one in results[: strategy["pipeline"]]) == expected["num_weights"] + shared
    )


@pytest.mark.full
def test_two_masked_outputs(run):
    expected = pipelines.two_outputs(None)
    for result in run(program="two_outputs"):
        oracle.assert_same_run(result, expected, 1e-12)


@pytest.mark.full
def test_mixed_precision(run):
    keras.config.set_floatx("float32")
    options = {"policy": "mixed_float16", "optimizer": "sgd"}
    expected = pipelines.run(None, **options)
    for result in run(strategy={**TWO, "floatx": "float32"}, **options):
        # float16 rounds the loss of about 2.4 to 2**-9.
        oracle.assert_same_run(result, expected, 2**-9)


@pytest.mark.full
def test_resume_is_exact_with_dropout_and_batch_normalization(run, tmp_path):
    whole, resumed = (
        run(
            strategy=TWO | {"match_single_device": False},
            program="resume",
            model="random",
            folder=str(tmp_path),
            step=s,
        )[1]
        for s in (None, 4)
    )
    assert (whole["first"], resumed["first"]) == (0, 4)
    assert oracle.largest_difference(resumed, whole) == 0


@pytest.mark.full
def test_each_epoch_in_another_layout(run, tmp_path):
    folder = str(tmp_path / "moved")
    pipelines.resume(None, folder=folder, epochs=1)
    for done, (strategy, count) in enumerate([(TWO | ZERO, 4), (THREE, 3), ({}, 2), (TWO, 2)], 1):
        *_, result = run(
            strategy=strategy, num_workers=count, program="resume", folder=folder, epochs=done + 1
        )
        assert result["first"] == 3 * done
    moved, alone = (pipelines.resume(None, folder=one, epochs=6) for one in (folder, str(tmp_path / "one")))
    assert moved["first"] == 15
    assert oracle.largest_difference(moved, alone) < 1e-12


@pytest.mark.full
def test_keras_files(run, tmp_path):
    expected = pipelines.save_and_load(None, str(tmp_path / "one.keras"))
    np.testing.assert_allclose(expected[2:], expected[:2], rtol=0, atol=1e-12)
    for result in run(program="save_and_load", path=str(tmp_path / "stages.keras")):
        np.testing.assert_allclose(result, expected, rtol=0, atol=1e-12)


@pytest.mark.full
def test_unsupported_models_raise_before_training(run):
    run(program="reject")


@pytest.mark.full
def test_a_lost_stage_raises_peer_lost_error(run, tmp_path):
    with pytest.raises(WorkerJobError):
        run(program="lose_worker", path=str(tmp_path / "error"), fresh=True)
    assert (tmp_path / "error").read_text().startswith("worker:1 pipeline/")


@pytest.mark.full
def test_the_trace_shows_the_schedule(run):
    events = trace(Run.of(sum(run(program="recorded"), [])))["traceEvents"]
    for stage, order in enumerate(["f0 f1 b0 f2 b1 b2", "f0 b0 f1 b1 f2 b2"]):
        (lane,) = (e["tid"] for e in events if e.get("args") == {"name": f"stage {stage} on worker:{stage}"})
        names = [e["name"] for e in events if e["tid"] == lane and e["ph"] == "X"]
        assert [name[0] + name[-1] for name in names[:6]] == order.split()


@pytest.mark.quick
@pytest.mark.parametrize("name", schedule.SCHEDULES)
@pytest.mark.parametrize(("p", "m"), [(2, 8), (4, 2), (3, 7)])
def test_schedules_match_the_closed_forms(name, p, m):
    orders = [list(schedule.passes(name, stage, p, m)) for stage in range(p)]

    @functools.cache
    def end(stage, one):
        position, (source, cost) = (
            orders[stage].index(one),
            (stage - 1, 1) if one[0] == "forward" else (stage + 1, 2),
        )
        return cost + max(
            position and end(stage, orders[stage][position - 1]), end(source, one) if 0 <= source < p else 0
        )

    assert 1 - 3 * m / end(0, orders[0][-1]) == pytest.approx((p - 1) / (m + p - 1))
    for stage, order in enumerate(orders):
        live = np.cumsum([1 if direction == "forward" else -1 for direction, _ in order])
        assert live.max() == (m if name == "gpipe" else min(m, p - stage))
