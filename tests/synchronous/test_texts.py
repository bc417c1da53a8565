"""Do strings come through collectives of numbers as they are?"""

import pytest
import tensorflow as tf

from tfdist_ext._src.synchronous import texts

pytestmark = pytest.mark.quick
WORDS = [[b"a", b"", "é\x00b".encode()], [b"xyz", b"\xff\x00\x80", b"q"]]


@pytest.mark.parametrize("rows", [2, 0])
def test_every_byte_of_every_string_arrives_whatever_the_number_of_rows(rows):
    """A stand-in for two workers, of which the other one has this one's tensor too."""

    @tf.function
    def gathered(words):
        return texts.gather(words, lambda numbers: [numbers, numbers])

    words = tf.constant(WORDS)[:rows]
    for part in gathered(words):
        assert part.numpy().tolist() == WORDS[:rows]
        assert part.shape == words.shape
