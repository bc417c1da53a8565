"""Fixtures of the tests with embedding tables."""

from tests.synchronous.mirrored.conftest import clean_keras, float64

__all__ = ["clean_keras", "float64"]
