"""The demo and the examples pass their own tests on a host with GPUs."""

import functools
import os
import types

import pytest

from examples.click_ranking import train_test as click_ranking
from examples.crash_and_resume import train_test as crash_and_resume
from examples.custom_loop import train_test as custom_loop
from examples.digits import train_test as digits
from examples.large_model import train_test as large_model
from examples.placement import train_test as placement
from examples.time_to_quality import train_test as time_to_quality
from tfdist_ext._src.tools.launch.demo import demo

pytestmark = [pytest.mark.processes, pytest.mark.gpu, pytest.mark.full]


def test_the_demo(gpus, tmp_path, monkeypatch):
    supervisor = demo.Supervisor

    def with_gpus(program, plan, **options):
        # The demo hides the GPUs from its processes.
        for variables in plan(0).values():
            del variables["CUDA_VISIBLE_DEVICES"]
        return supervisor(program, plan, **options)

    monkeypatch.setattr(demo, "Supervisor", with_gpus)
    with gpus.environment(2):
        assert demo.main(["--out", str(tmp_path)]) == 0
        if directory := os.environ.get("EMULATED_GPU_DIR"):
            assert os.listdir(directory), "The workers did not use NCCL."


@pytest.mark.parametrize("num_gpus", [1, 4])
def test_digits(gpus, num_gpus):
    with gpus.environment(num_gpus):
        digits.test_one_process_and_two_workers_say_the_same()


def test_crash_and_resume(gpus, tmp_path, monkeypatch):
    with gpus.environment(4):
        crash_and_resume.test_killed_and_the_same_bits(tmp_path, monkeypatch)


def test_custom_loop(gpus, tmp_path):
    pool = types.SimpleNamespace(run=functools.partial(gpus.call, gpus_per_worker=2))
    custom_loop.test_synchronous_steps_are_those_of_one_device(pool, tmp_path)


def test_custom_loop_on_parameter_servers(gpus, tmp_path):
    with gpus.environment(2):
        custom_loop.test_parameter_servers(tmp_path)


def test_click_ranking(gpus):
    with gpus.environment(2):
        click_ranking.test_a_cluster_reaches_the_log_loss_of_one_device()


def test_large_model(gpus, tmp_path):
    with gpus.environment(2):
        large_model.test_each_epoch_under_another_method(tmp_path)


def test_placement(gpus, tmp_path):
    with gpus.environment(2):
        placement.test_example(tmp_path)


def test_time_to_quality(gpus, tmp_path):
    with gpus.environment(2):
        time_to_quality.test_only_one_device_and_bounded_policies_run_once_per_seed(tmp_path)
