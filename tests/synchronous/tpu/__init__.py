"""Tests on emulated TPU cores; see "TPU tests" in CONTRIBUTING.md."""
