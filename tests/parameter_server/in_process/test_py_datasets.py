"""Under parameter servers, the chief loads each batch of a `PyDataset` once."""

import pytest

from tests.parameter_server.in_process.test_tutorial_api import connect
from tests.synchronous.multi_worker.test_py_datasets import Batches, model_of

pytestmark = pytest.mark.processes


def loaded_indices(cluster, workers):
    dataset = Batches(workers=workers)
    model_of(connect(cluster)).fit(dataset, epochs=2, verbose=0)
    return sorted(dataset.calls[2:])  # Keras loads two batches to infer the shapes.


@pytest.mark.full
@pytest.mark.parametrize("workers", [1, 2])
def test_each_batch_is_loaded_once_per_epoch(chief, workers):
    assert chief(loaded_indices, workers=workers) == sorted([*range(7)] * 2)
