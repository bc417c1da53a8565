"""Fixtures of the model-parallel tests."""

from tests.single_host.conftest import clean_keras, float64

__all__ = ["clean_keras", "float64"]
