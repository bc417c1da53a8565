"""Float8 layers train on parameter servers as on one device, or the option that prevents it is named."""

import pytest

import tfdist_ext
from tests.synchronous.mirrored import oracle
from tests.synchronous.mirrored import test_overwritten_variables as programs

pytestmark = pytest.mark.processes


def difference(cluster, policy):
    strategy = tfdist_ext.ParameterServerStrategy(
        tfdist_ext.cluster.in_process(*cluster), update_policy=getattr(tfdist_ext, policy[0])(*policy[1:])
    )
    size = 4 if policy[0] == "Synchronous" else 8
    actual = programs.train(strategy, programs.float8, lambda: programs.batches(size))
    return oracle.largest_difference(actual, programs.train(None, programs.float8))


def rejections(cluster):
    resolver = tfdist_ext.cluster.in_process(*cluster)
    for words, options in {
        "max_staleness": {"update_policy": tfdist_ext.Synchronous(1, max_staleness=2)},
        "push_every_steps": {"update_policy": tfdist_ext.Asynchronous(), "push_every_steps": 2},
    }.items():
        with pytest.raises(NotImplementedError, match=f"(?s)float8.*{words}"):
            programs.train(tfdist_ext.ParameterServerStrategy(resolver, **options), programs.float8)


@pytest.mark.parametrize(
    "policy", [["Synchronous"], pytest.param(["BoundedStaleness", 0], marks=pytest.mark.full)]
)
def test_equals_one_device(chief, policy):
    assert chief(difference, policy=policy) <= programs.TOLERANCE


@pytest.mark.full
def test_options_that_combine_gradients_are_rejected(chief_of_four):
    chief_of_four(rejections)
