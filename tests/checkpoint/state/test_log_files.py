"""A `CSVLogger` file ends as in the uninterrupted run."""

import keras
import pytest

from tfdist_ext._src.checkpoint.format import plain_data
from tfdist_ext._src.checkpoint.state import log_files

pytestmark = pytest.mark.quick


def log(logger, *epochs):
    for epoch in epochs:
        logger.on_epoch_end(epoch, {"loss": epoch, "val_loss": 0})


def text(*epochs):
    return "epoch;loss;val_loss\n" + "".join(f"{epoch};{epoch};0\n" for epoch in epochs)


def interrupted(path, append, num_saved):
    """Logs three epochs, and returns the positions after some of them."""
    logger = keras.callbacks.CSVLogger(path, ";", append)
    logger.on_train_begin()
    log(logger, *range(num_saved))
    saved = plain_data.dumps(log_files.positions([logger]), "logs")
    log(logger, *range(num_saved, 3))
    logger.on_train_end()
    return plain_data.loads(saved)


def resumed(path, append, saved, rewinds, *epochs):
    logger = keras.callbacks.CSVLogger(path, ";", append)
    with log_files.resuming([logger], saved, rewinds=rewinds):
        logger.on_train_begin()
    log(logger, *epochs)
    logger.on_train_end()
    return logger


@pytest.mark.parametrize("append", [False, True])
@pytest.mark.parametrize("num_saved", [0, 2, 3])
def test_repeated_epochs_have_one_row(tmp_path, append, num_saved):
    path = tmp_path / "log.csv"
    logger = resumed(path, append, interrupted(path, append, num_saved), True, *range(num_saved, 4))
    assert path.read_text() == text(0, 1, 2, 3)
    logger.on_train_begin()
    log(logger, 7)
    logger.on_train_end()
    assert path.read_text() == (text(0, 1, 2, 3, 7) if append else text(7))


def test_a_skipped_fit_that_appends_and_an_old_checkpoint_keep_all_rows(tmp_path):
    path = tmp_path / "log.csv"
    resumed(path, True, interrupted(path, True, 1), False)
    assert path.read_text() == text(0, 1, 2)
    resumed(path, False, None, True, 3)
    assert path.read_text() == text(0, 1, 2, 3)


@pytest.mark.parametrize("append", [False, True])
def test_a_skipped_fit_brings_its_rows_back(tmp_path, append):
    path = tmp_path / "log.csv"
    saved = interrupted(path, append, 2)
    path.unlink() if append else path.write_text(text(7))
    resumed(path, append, saved, False)
    assert path.read_text() == text(0, 1)


def test_a_file_with_other_content_is_not_rewound(tmp_path):
    path = tmp_path / "log.csv"
    saved = interrupted(path, True, 1)
    path.write_text(text(7, 8))
    resumed(path, True, saved, True, 1)
    assert path.read_text() == text(7, 8, 1)


@pytest.mark.parametrize("append", [False, True])
def test_a_file_with_a_new_name_gets_the_earlier_rows(tmp_path, append):
    first, second = tmp_path / "0900.csv", tmp_path / "0930.csv"
    resumed(second, append, interrupted(first, append, 2), True, 2, 3)
    assert (first.read_text(), second.read_text()) == (text(0, 1, 2), text(0, 1, 2, 3))
