"""A job that is large enough to vote and connect through a hub equals one device."""

import signal

import pytest

from tests.synchronous.elastic.workers import Workers, assert_close

pytestmark = [pytest.mark.processes, pytest.mark.full]
STANDARD = {"program": "standard", "epochs": 10}


def test_the_hub_is_killed_and_joins_again(tmp_path, reference):
    settings = {"elastic": {"min_workers": 6}, "faults": {"worker:0 step 16": "SIGKILL"}}
    with Workers(tmp_path, 9, **STANDARD, **settings) as workers:
        workers.close_gate(30).start()
        assert workers.wait(0) == -signal.SIGKILL
        workers.until_members(*range(1, 9))
        workers.start(0).until_members(*range(9))
        results = workers.results(*range(9))
    for result in results:
        assert_close(result, reference(**STANDARD))
