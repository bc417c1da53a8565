"""The single-device results that elastic runs must equal."""

import functools
import json

import pytest

from tests.checkpoint.stores.test_bucket import bucket  # noqa: F401 - a fixture
from tests.support import preloaded
from tests.synchronous.elastic.workers import one_device


@pytest.fixture(autouse=True)
def start_fast(preloaded_python):
    """Every test here starts Python programs."""


@pytest.fixture(scope="session")
def reference(tmp_path_factory):
    @functools.cache
    def run(settings):
        with preloaded.everywhere():
            return one_device(tmp_path_factory.mktemp("one device"), **json.loads(settings))

    return lambda **settings: run(json.dumps(settings, sort_keys=True))
