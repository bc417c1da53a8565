"""Which public names of `tf.data` are not run, and what is refused by name? Everything else must give the same rows."""

NO_ROWS = "These do not return a dataset."
A_SERVICE = "It needs the servers of tf.data's own service, which is another way to divide a dataset."

NOT_RUN = {
    **dict.fromkeys(
        (
            "Dataset.as_numpy_iterator", "Dataset.cardinality", "Dataset.fingerprint", "Dataset.get_single_element",
            "Dataset.options", "Dataset.reduce", "experimental.at", "experimental.cardinality",
            "experimental.get_model_proto", "experimental.get_next_as_optional", "experimental.get_single_element",
            "experimental.get_structure", "experimental.to_variant", "experimental.enable_debug_mode",
            "experimental.make_saveable_from_iterator",
        ),
        NO_ROWS,
    ),
    "Dataset.save": "It writes a dataset; what it wrote is read by `Dataset.load`.",
    "experimental.save": "It writes a dataset; what it wrote is read by `experimental.load`.",
    "experimental.distributed_save": A_SERVICE,
    "experimental.service.distribute": A_SERVICE,
    "experimental.service.from_dataset_id": A_SERVICE,
    "experimental.service.register_dataset": A_SERVICE,
}  # fmt: skip
"""Name -> a sentence for the page."""

ANOTHER_DEVICE = (
    "Unseeded random stages before these cannot be seeded, because TensorFlow cannot serialize a dataset on "
    "another device."
)
ANY_ORDER = "A nondeterministic order cannot be replayed."
NO_SEED = "Their random numbers cannot be replayed."

REFUSED = {
    "workers": {
        "Dataset.map, a generator": "A `tf.random.Generator` that differs between workers.",
        "experimental.copy_to_device": ANOTHER_DEVICE,
        "experimental.prefetch_to_device": ANOTHER_DEVICE,
    },
    "resumed": {
        "Dataset.map, in any order": ANY_ORDER,
        "Dataset.interleave, in any order": ANY_ORDER,
        "Dataset.with_options": ANY_ORDER,
    },
}
"""Place -> recipe -> why a program with it may be refused, in words that name a step."""

NOT_REPRODUCIBLE = (
    "experimental.make_batched_features_dataset > experimental.shuffle_and_repeat > Dataset.rejection_resample",
)
"""Seeded programs with no reference: without any strategy, two threads race for the seeds of one shuffle."""
