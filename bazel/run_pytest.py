"""The entry point of Bazel's test targets."""

import os
import sys

import pytest

if __name__ == "__main__":
    # Programs that tests start import the same files.
    os.environ["PYTHONPATH"] = os.getcwd()
    arguments = ["-p", "no:cacheprovider", f"--junitxml={os.environ['XML_OUTPUT_FILE']}"]
    if expression := os.environ.get("TESTBRIDGE_TEST_ONLY"):
        arguments += ["-k", expression]
    sys.exit(pytest.main([*arguments, *sys.argv[1:]]))
