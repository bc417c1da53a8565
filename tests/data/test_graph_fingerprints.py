"""Every fingerprint of a graph covers lists of floats, and those in earlier checkpoints still match."""

import types

import pytest
import tensorflow as tf

from tfdist_ext._src.checkpoint.state import input_description
from tfdist_ext._src.checkpoint.state.input_changes import InputDescription
from tfdist_ext._src.data import augmentation, graph_fingerprints
from tfdist_ext._src.data.preprocessing import deferral
from tfdist_ext._src.data.replicas import early_split
from tfdist_ext._src.synchronous.elastic.step_identity import StepIdentity

pytestmark = pytest.mark.quick


def bucket(value, boundary):
    return tf.raw_ops.Bucketize(input=value, boundaries=[boundary, 9.0])


def selecting(boundary):
    return tf.data.Dataset.range(8).filter(lambda value: bucket(value, boundary) > 0).batch(2)


def preprocessing(boundary):
    def transform(value):
        return bucket(value, boundary), tf.random.uniform([], seed=1)

    return tf.data.Dataset.range(8).map(transform, num_parallel_calls=2).batch(2)


def graph_of(function):
    return tf.function(function, autograph=False).get_concrete_function(tf.TensorSpec([2, 2])).graph


def of_step(boundary):
    form = types.SimpleNamespace(preprocessing_graphs=[graph_of(lambda value: bucket(value, boundary))])
    return StepIdentity("step", []).with_preprocessing(form).fingerprint


FINGERPRINTS = {
    "augmentation": lambda boundary: augmentation.comparison(preprocessing(boundary)).source,
    "early split": lambda boundary: early_split._fingerprint(
        deferral.defer(preprocessing(boundary), deferral.Rules(allows_unseeded=True))
    ),
    "elastic step": of_step,
    "calls of fit": lambda boundary: input_description.identify(preprocessing(boundary)).contents,
    "models of a script": lambda boundary: input_description.float_lists_of_functions(
        preprocessing(boundary)
    ),
}


@pytest.mark.parametrize("use", FINGERPRINTS)
def test_bucket_boundaries_count(use):
    assert FINGERPRINTS[use](2.0) == FINGERPRINTS[use](2.0) != FINGERPRINTS[use](3.0)


def test_types_and_lists_of_integers_count_and_seeds_and_strings_are_optional():
    def of(function, **options):
        return graph_fingerprints.of_nodes(graph_fingerprints.nodes_of(graph_of(function)), **options)

    assert of(tf.sin) != of(tf.cos)
    assert of(lambda x: tf.squeeze(x[:1, :1], [0])) != of(lambda x: tf.squeeze(x[:1, :1], [1]))
    seeded = [lambda x, seed=seed: tf.random.shuffle(x, seed) for seed in (1, 2)]
    assert of(seeded[0]) == of(seeded[1]) and of(seeded[0], with_seeds=True) != of(seeded[1], with_seeds=True)
    texts = [lambda x, text=text: tf.constant(text) for text in "ab"]
    assert of(texts[0]) != of(texts[1]) and of(texts[0], with_strings=False) == of(
        texts[1], with_strings=False
    )


# What the code wrote for `selecting(2.0)` before descriptions had lists of floats.
EARLIER = {
    "batch_sizes": [2],
    "batching": [2, None, False],
    "lengths": [-2],
    "seeds": [],
    "num_files": 0,
    "files": "71857576257465c7",
    "data": "e8492e9102672e6e",
    "values": "71857576257465c7",
    "examples": [],
    "transformations": "55d0e8584a4a45e7",
    "is_opaque": False,
}
EARLIER_FUNCTIONS = "c71bf4054f291400"


def test_the_digests_of_earlier_checkpoints_still_match():
    assert (
        input_description.describe(selecting(2.0)).changes_since(InputDescription.from_plain(EARLIER)) == {}
    )
    assert input_description.of_functions(selecting(2.0)) == EARLIER_FUNCTIONS


def test_a_resume_notices_other_boundaries():
    saved = InputDescription.from_plain(input_description.describe(selecting(2.0)).to_plain())
    assert input_description.describe(selecting(2.0)).changes_since(saved) == {}
    assert list(input_description.describe(selecting(3.0)).changes_since(saved)) == ["transformations"]


def test_a_description_without_lists_has_the_earlier_fields():
    assert input_description.describe(tf.data.Dataset.range(8).batch(2)).to_plain().keys() == EARLIER.keys()
