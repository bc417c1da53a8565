"""What changes for the trace of a worker's step does not reach other threads."""

import concurrent.futures
import contextlib
import importlib

import pytest

from tfdist_ext._src.base import compat

pytestmark = pytest.mark.quick
rnn = importlib.import_module("keras.src.backend.tensorflow.rnn")


def test_overlapping_traces_affect_their_own_threads_and_restore_the_original(monkeypatch):
    def original():
        return True

    monkeypatch.setattr(rnn, "_is_gpu_available", original)
    with concurrent.futures.ThreadPoolExecutor(1) as other, contextlib.ExitStack() as others_trace:

        def answers():
            return rnn._is_gpu_available(), other.submit(rnn._is_gpu_available).result()

        with compat.avoiding_gpu_only_operations():
            assert answers() == (False, True)
            other.submit(others_trace.enter_context, compat.avoiding_gpu_only_operations()).result()
            assert answers() == (False, False)
        assert answers() == (True, False)
    assert rnn._is_gpu_available is original
