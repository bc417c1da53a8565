"""Audit hooks cannot be removed, so they are still called while Python clears the globals of their modules."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.processes
PROGRAM = """
import os, sys
from tfdist_ext._src.tools.scripts.files import elastic_guard, installation

class Late:
    def __del__(self, audit=sys.audit, write=os.write):
        audit("os.remove", "file", None)
        write(1, b"audited")

sys.addaudithook(installation._audit)
sys.addaudithook(elastic_guard.ElasticGuard(lambda: True, 0, 0).audit)
# `sys` is cleared last, and keeps the modules alive until their globals are cleared too.
sys.kept = elastic_guard, installation, Late()
"""


def test_the_hooks_are_silent_while_python_shuts_down():
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=300)
    assert (done.returncode, done.stdout, done.stderr) == (0, "audited", "")
