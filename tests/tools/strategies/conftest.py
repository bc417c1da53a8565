"""Four logical devices."""

from tests.support.four_devices import NUM_DEVICES, clean_keras

__all__ = ["NUM_DEVICES", "clean_keras"]
