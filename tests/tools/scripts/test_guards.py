"""Only a test that can skip the creation of a file counts as a guard."""

import pytest

from tfdist_ext._src.tools.scripts.files import guards

pytestmark = pytest.mark.quick
GUARDS = [
    "if not exists(a): download()",
    "if not exists(a): return download()",
    "if exists(a): return a",
    "if a.exists(): load()\nelse: download()",
    "if len(listdir(a)) == 0: download()",
    "if is_missing(a): download()",
    "cached(a)",
]
OTHERS = [
    "while exists(a): a += '1'",
    "if not exists(a): break",
    "if not a.exists(): return a",
    "assert not exists(a)",
    "if exists(a): sys.exit()",
    "if a.is_dir(): rmtree(a)",
]


@pytest.mark.parametrize("source", GUARDS + OTHERS)
def test_the_form_of_a_test(source, tmp_path):
    (tmp_path / "script.py").write_text(source)
    assert guards.may_guard(str(tmp_path / "script.py"), 1) == (source in GUARDS)
