"""Four logical devices: what is collected here starts TensorFlow."""

from tests.support.four_devices import NUM_DEVICES

__all__ = ["NUM_DEVICES"]
