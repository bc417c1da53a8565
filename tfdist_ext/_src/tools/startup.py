"""What `import tfdist_ext` sets up. Nothing here imports TensorFlow or Keras."""

from tfdist_ext._src.base import after_import
from tfdist_ext._src.cluster.run_records.recording import listener
from tfdist_ext._src.tools import keras_import


def install() -> None:
    """Starts to collect events, and prepares for the import of Keras."""
    listener.listen()
    after_import.call("keras.distribution", keras_import.prepare_distribution)
    after_import.call("keras", _protect_downloads)
    after_import.call("keras", _answer_liveness_probes)


def _protect_downloads(keras: object) -> None:
    from tfdist_ext._src.cluster.host import downloads

    downloads.install_in_a_cluster()


def _answer_liveness_probes(keras: object) -> None:
    from tfdist_ext._src.cluster.lifecycle import liveness

    liveness.start()
