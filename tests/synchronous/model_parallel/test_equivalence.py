"""A sharded optimizer and tensor parallelism equal one device in float64, and their checkpoints are portable."""

import functools

import pytest

from tests.support.tiers import short
from tests.synchronous.mirrored import oracle
from tests.synchronous.model_parallel import programs

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("float64")]

ZERO, TENSOR, TENSORFLOW = {"shard_optimizer": True}, {"tensor": 2}, {"all_reduce": "tensorflow"}
FOUR = {"num_workers": 4}
MODES = {"eager": {"run_eagerly": True}, "xla": {"jit_compile": True}, "loop": {"steps_per_execution": 2}}
# By name: the arguments of the strategy, the options of the program, and those that only the workers get.
CASES = {
    **{f"zero {name}": (ZERO, {"optimizer": name}, {}) for name in programs.OPTIMIZERS},
    **{f"zero {name}": (ZERO, {}, mode) for name, mode in MODES.items()},
    "zero everything, few weights": (ZERO, {"model": "convolutions", "optimizer": "everything"}, {}),
    "zero three workers": (ZERO, {"model": "convolutions", "optimizer": "sgd"}, {"num_workers": 3}),
    "zero nine workers": (ZERO, {"optimizer": "everything", "swaps": True}, {"num_workers": 9}),
    "zero two devices": (ZERO, {"optimizer": "everything", "swaps": True}, {"devices": 2}),
    "zero tensorflow": (
        ZERO | TENSORFLOW,
        {"optimizer": "lamb"},
        {"fresh": True, "devices": 2, **MODES["loop"]},
    ),
    **{f"tensor {name}": (TENSOR, {"model": name}, {}) for name in programs.MODELS if name != "convolutions"},
    **{f"tensor {name}": (TENSOR, {}, mode) for name, mode in MODES.items()},
    "tensor everything": (TENSOR, {"optimizer": "everything", "swaps": True}, {}),
    "tensor tensorflow": (TENSOR | TENSORFLOW, {}, {"fresh": True}),
    "data x tensor": (TENSOR, {"model": "gated"}, FOUR),
    "data x tensor x zero": (TENSOR | ZERO, {"optimizer": "everything", "swaps": True}, FOUR),
    "data x tensor x zero eight workers": (TENSOR | ZERO, {}, {"num_workers": 8}),
    "data x tensor x zero tensorflow": (TENSOR | ZERO | TENSORFLOW, {}, {"fresh": True, **FOUR}),
}
reference = functools.cache(functools.partial(programs.run, None))


@pytest.mark.parametrize("name", short(["zero everything, few weights"], CASES))
def test_fit_evaluate_and_predict(name, worker_pool):
    strategy, options, of_workers = CASES[name]
    expected = reference(**options)
    for result in worker_pool.run(
        programs.on_workers, timeout_seconds=400, strategy=strategy, **options, **of_workers
    ):
        oracle.assert_same_run(result, expected, 1e-12)
        assert result["serial"] == []
        if "tensor" in strategy:
            assert result["num_weights"] < 0.7 * expected["num_weights"]
        if "shard_optimizer" in strategy and options.get("optimizer") != "adafactor":
            assert result["num_slots"] <= 0.55 * expected["num_slots"]


@pytest.mark.parametrize(
    ("dtype", "layout", "of_workers"),
    [
        ("bfloat16", ZERO, {}),
        pytest.param("float16", ZERO, {"optimizer": "everything"}, marks=pytest.mark.full),
        pytest.param("bfloat16", TENSOR | ZERO, FOUR, marks=pytest.mark.full),
    ],
)
@pytest.mark.full
def test_sharding_does_not_change_16_bit_transfer(dtype, layout, of_workers, worker_pool):
    model = "transformer" if "tensor" in layout else "convolutions"
    options = {"model": model, "optimizer": of_workers.get("optimizer", "adam")}
    run = functools.partial(worker_pool.run, programs.on_workers, timeout_seconds=400)
    expected, _ = run(strategy={"transfer_dtype": dtype}, **options)
    assert 1e-9 < oracle.largest_difference(expected, reference(**options)) < 0.02
    for result in run(strategy={"transfer_dtype": dtype, **layout}, **options | of_workers):
        oracle.assert_same_run(result, expected, 1e-12)
        assert result["num_slots"] <= 0.55 * expected["num_slots"]


@pytest.mark.full
@pytest.mark.parametrize("name", ["tensor transformer", "zero adam", "zero lamb"])
def test_resume_is_exact_and_works_on_one_device(name, worker_pool, tmp_path):
    strategy, options, _ = CASES[name]
    options = {**options, "folder": str(tmp_path)}
    whole, resumed = (
        worker_pool.run(
            programs.on_workers,
            timeout_seconds=240,
            strategy=strategy,
            program="resume",
            step=step,
            **options,
        )[1]
        for step in (None, 4)
    )
    alone = programs.resume(None, step=2, **options)
    assert (whole["first"], resumed["first"], alone["first"]) == (0, 4, 2)
    assert oracle.largest_difference(resumed, whole) == 0
    assert oracle.largest_difference(alone, whole) < 1e-12


@pytest.mark.full
def test_a_job_with_16_bit_transfer_can_restart_with_and_without_sharding(worker_pool, tmp_path):
    def resume(layout, step):
        strategy = {"transfer_dtype": "bfloat16", **layout}
        options = {"program": "resume", "folder": str(tmp_path), "step": step}
        return worker_pool.run(programs.on_workers, timeout_seconds=240, strategy=strategy, **options)[1]

    whole, resumed, unsharded = resume(ZERO, None), resume(ZERO, 4), resume({}, 2)
    sharded_again = resume(ZERO, 4)
    assert [run["first"] for run in (whole, resumed, unsharded, sharded_again)] == [0, 4, 2, 4]
    assert oracle.largest_difference(resumed, whole) == 0
    assert max(oracle.largest_difference(run, whole) for run in (unsharded, sharded_again)) < 1e-12


@pytest.mark.full
def test_each_epoch_in_another_layout(worker_pool, tmp_path):
    folder = str(tmp_path / "moved")
    programs.resume(None, folder, epochs=1)
    for done, (strategy, count) in enumerate(
        [(TENSOR | ZERO, 4), ({"tensor": 3}, 3), (TENSOR, 4), (ZERO, 2)], 1
    ):
        options = {"strategy": strategy, "program": "resume", "folder": folder, "epochs": done + 1}
        *_, result = worker_pool.run(programs.on_workers, num_workers=count, timeout_seconds=400, **options)
        assert result["first"] == 3 * done
    assert oracle.largest_difference(result, programs.resume(None, str(tmp_path / "one"), epochs=5)) < 1e-12
