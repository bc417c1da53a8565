"""How is the time of several steps told apart, each of which talks to other workers?"""

import pytest

from tfdist_ext._src.synchronous.steps.step_times import LinkTimes, divided

pytestmark = pytest.mark.quick


def test_what_was_sent_in_a_step_is_hidden_in_that_step_alone():
    nan = float("nan")
    links = LinkTimes(waits=[(6.0, 7.0), (16.0, 18.0)], transfers=[(3.0, 6.5), (12.0, 15.0), (14.0, 17.0)])
    marks = [[1.0, nan, nan, 9.0, 8], [11.0, nan, nan, 19.0, 8], [21.0, nan, nan, 29.0, 8]]
    found = divided([0.0, 10.0, 20.0], [10.0, 20.0, 30.0], marks, links)
    # Something was on its way from 3 to 7 and from 12 to 18; the steps stood still for 1 and 2 seconds of that.
    assert found["hidden_seconds"].tolist() == [3.0, 4.0, 0.0]
    assert found["seconds"]["communication"].tolist() == [1.0, 2.0, 0.0]
