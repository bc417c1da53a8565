"""The entry point of `bazel run //:tfdist-ext`."""

import os
import pathlib
import sys

import tfdist_ext
from tfdist_ext._src.tools.launch.commands import command

if __name__ == "__main__":
    # Tasks import the same files, and relative paths refer to the folder in which Bazel was called.
    root = str(pathlib.Path(tfdist_ext.__file__).parents[1])
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [root, os.environ.get("PYTHONPATH")]))
    os.chdir(os.environ.get("BUILD_WORKING_DIRECTORY", "."))
    sys.exit(command.main())
