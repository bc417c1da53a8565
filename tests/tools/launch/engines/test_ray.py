"""Tasks on a real Ray of this machine: they find each other, fail by name, and go on with the same bits."""

import os
import re
import secrets

import pytest

from tests.docs import pages
from tests.tools.launch.supervision import elastic_program
from tfdist_ext._src.tools.launch.jobs import ray as ray_launcher
from tfdist_ext.errors import StartupTimeoutError, TaskFailedError

pytestmark = [
    pytest.mark.processes,
    pytest.mark.ray,
    pytest.mark.full,
    pytest.mark.skipif(
        os.environ.get("TFDIST_EXT_ENGINES") != "1",
        reason="Ray starts a dozen daemons and takes a third of the memory: ask for it with TFDIST_EXT_ENGINES=1.",
    ),
]


@pytest.fixture(scope="module")
def ray(tmp_path_factory):
    """Ray with room for four tasks, whatever this machine has; it ends with the module."""
    import ray

    secret = {"TFDIST_EXT_CLUSTER_SECRET": secrets.token_hex(32), "TF_NUM_INTRAOP_THREADS": "1"}
    # Without this file Ray queries cloud metadata servers, even if usage statistics are disabled.
    home = tmp_path_factory.mktemp("home")
    (home / "ray_bootstrap_config.yaml").write_text("provider: {type: local}")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("HOME", str(home))
        patch.setenv("RAY_USAGE_STATS_ENABLED", "0")
        patch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
        # Ray's GPUs are only numbers; none has to exist.
        ray.init(num_cpus=4, num_gpus=1, include_dashboard=False, runtime_env={"env_vars": secret})
    yield ray
    ray.shutdown()


def digits(directory, kill_at_steps):
    """Trains the example that says which bits it ended with."""
    from examples.crash_and_resume import train

    return train.train(directory, kill_at_steps)


def test_a_job_that_is_killed_in_mid_epoch_ends_with_the_same_bits(ray, tmp_path):
    whole = ray_launcher.run(digits, [str(tmp_path / "whole"), ()])
    killed = ray_launcher.run(digits, [str(tmp_path / "killed"), (70,)], max_restarts=1)
    assert killed == whole
    assert (whole["steps"], whole["times_seen"]) == (135, [3, 3])


def test_worker_0_restarts_alone_and_rejoins(ray, tmp_path):
    found = ray_launcher.run(elastic_program.train, [str(tmp_path), "rejoin"], elastic=(2, 3))
    assert (found["counts"], found["attempt"], found["workers"]) == ([elastic_program.EPOCHS], 0, 3)


def test_workers_that_cannot_regroup_restart_without_the_lost_one(ray, tmp_path):
    found = ray_launcher.run(elastic_program.train, [str(tmp_path), "restart"], elastic=(2, 3))
    assert (found["counts"], found["attempt"], found["workers"]) == ([elastic_program.EPOCHS], 1, 2)


@pytest.mark.parametrize(("mode", "expected"), [("regroup", (0, 3)), ("restart", (1, 2))])
def test_an_elastic_job_survives_the_loss_of_an_actor(ray, tmp_path, monkeypatch, mode, expected):
    said = []

    def say(supervisor, text):
        said.append(text)
        if "no restarts left" in text:
            (tmp_path / "continue").touch()

    monkeypatch.setattr(ray_launcher.Supervisor, "_say", say)
    found = ray_launcher.run(elastic_program.lose_ray_actor, [str(tmp_path), mode], elastic=(2, 3))
    assert found == expected, said


def on_parameter_servers(num_rows):
    """Trains for an epoch, in which each row counts once."""
    import tfdist_ext
    from tests.parameter_server.jobs.counting import counting_model, rows

    strategy = tfdist_ext.ParameterServerStrategy(update_policy=tfdist_ext.BoundedStaleness(0))
    model = counting_model(strategy, num_rows)
    model.fit(rows(num_rows, 0.0), epochs=1, shuffle=False, verbose=0)
    return sorted({-float(count) for count in model.get_weights()[0].ravel()})


def test_parameter_servers(ray):
    assert ray_launcher.run(on_parameter_servers, [40], workers=2, ps=1) == [1.0]


def count_rows(config):
    """Trains for an epoch on Ray Train's own workers; each writes down how often each row counted."""
    import json
    import pathlib

    import tfdist_ext
    from tests.parameter_server.jobs.counting import counting_model, rows

    strategy = tfdist_ext.MultiWorkerMirroredStrategy()
    model = counting_model(strategy, config["num_rows"])
    model.fit(rows(config["num_rows"], 0.0), epochs=1, shuffle=False, verbose=0)
    counts = sorted({-float(count) for count in model.get_weights()[0].ravel()})
    task = json.loads(os.environ["TF_CONFIG"])["task"]["index"]
    pathlib.Path(config["directory"], str(task)).write_text(f"{counts} on {strategy.extended.num_workers}")


def test_the_strategies_work_inside_ray_train(ray, tmp_path):
    from ray.train import RunConfig, ScalingConfig
    from ray.train.tensorflow import TensorflowTrainer

    written = tmp_path / "written"
    written.mkdir()
    TensorflowTrainer(
        count_rows, train_loop_config={"num_rows": 40, "directory": str(written)},
        scaling_config=ScalingConfig(num_workers=2), run_config=RunConfig(storage_path=str(tmp_path)),
    ).fit()  # fmt: skip
    assert {path.name: path.read_text() for path in written.iterdir()} == dict.fromkeys("01", "[1.0] on 2")


def test_the_programs_of_the_guide(ray, tmp_path):
    from ray.train import RunConfig

    guide = (pages.ROOT / "docs/guides/clusters/ray.md").read_text()
    launched, in_ray_train = re.findall(r"(?s)```text\n(.*?)```", guide)
    names = {"__name__": "guide", "config": RunConfig(storage_path=str(tmp_path))}
    exec(launched, names)
    assert len(names["losses"]) == 3 and names["losses"][-1] < names["losses"][0]
    # The fixture has started Ray with a secret.
    exec(re.sub(r"ray\.init.*", "", in_ray_train).replace(").fit()", ", run_config=config).fit()"), names)


def fail():
    """Ends as a program does that is wrong."""
    raise ValueError("no such column: price")


def test_a_failure_is_an_error_and_the_task_says_why(ray, capfd):
    with pytest.raises(TaskFailedError, match="exit code 1") as raised:
        ray_launcher.run(fail, workers=1)
    assert raised.value.exit_code == 1
    written = capfd.readouterr()
    assert "ValueError: no such column: price" in written.out + written.err


def test_no_room_is_an_error_that_says_what_is_needed(ray):
    with pytest.raises(
        StartupTimeoutError, match=r"waiting for Ray to schedule .*'worker:0': {'CPU': 3.*available: .*CPU"
    ) as raised:
        ray_launcher.run(fail, workers=2, resources={"CPU": 3}, start_timeout_seconds=2.0)
    assert raised.value.missing == ("worker:0", "worker:1")


def test_memory_can_be_requested(ray):
    assert ray_launcher.run(abs, [-1], workers=1, resources={"CPU": 1, "memory": 64 * 2**20}) == 1


@pytest.mark.parametrize(("resources", "visible"), [({"CPU": 1}, ""), ({"CPU": 1, "GPU": 1}, "0")])
def test_a_task_sees_only_the_gpus_that_it_requests(ray, resources, visible):
    assert ray_launcher.run(os.getenv, ["CUDA_VISIBLE_DEVICES"], workers=1, resources=resources) == visible
