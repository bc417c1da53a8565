"""Readers of checkpoints take the directory of `tfdist-ext train --checkpoints`."""

import keras
import numpy as np
import pytest

from tfdist_ext import errors
from tfdist_ext.checkpoint import TrainingCheckpointManager, TrainingState, read_vocabularies, warm_start

pytestmark = pytest.mark.quick


def network():
    lookup = keras.layers.IntegerLookup(name="ids")
    lookup.adapt([5, 5, 9])
    return keras.Sequential(
        [keras.Input((1,), dtype="int64"), lookup, keras.layers.Embedding(3, 2, name="items")]
    )


@pytest.mark.parametrize("scheme", ["", "memory:/"])
def test_only_an_unambiguous_model_is_read(scheme, tmp_path):
    model, other, directory = network(), network(), f"{scheme}{tmp_path}"

    def save(folder, step):
        state = TrainingState(model, allow_missing=["input"])
        TrainingCheckpointManager(state, directory + folder).save(step, wait=True)

    save("/model-1", 1)
    warm_start(other, directory)
    np.testing.assert_equal(other.get_weights(), model.get_weights())
    assert read_vocabularies(directory) == {"ids": [5, 9]}
    save("/model-2", 2)
    for read in (read_vocabularies, lambda path: warm_start(other, path)):
        with pytest.raises(errors.CheckpointError, match="several models.*model-1, model-2"):
            read(directory)
    save("", 3)
    assert warm_start(other, directory).step == 3
