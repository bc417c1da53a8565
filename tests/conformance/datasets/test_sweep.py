"""Every recipe alone, and kinds of steps in pairs, at all places: minutes, with `.ci/full datasets`."""

import pytest

from tests.conformance.datasets import programs, sweep

pytestmark = [pytest.mark.processes, pytest.mark.full]


def test_every_public_name_gives_the_rows_of_one_device_or_is_refused_by_name(worker_pool):
    assert not sweep.faults_of(worker_pool, programs.alone())


def test_steps_in_pairs_give_the_rows_of_one_device_or_are_refused_by_name(worker_pool):
    assert not sweep.faults_of(worker_pool, programs.in_pairs())


def test_three_workers_read_the_rows_of_one_device(worker_pool):
    assert not sweep.faults_of(worker_pool, programs.COVER, num_workers=3, places=["workers"])
