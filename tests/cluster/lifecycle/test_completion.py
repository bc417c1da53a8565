"""Only a chief that finishes marks a job as finished, and only for the same submission."""

import pytest

from tfdist_ext._src.cluster.lifecycle import completion
from tfdist_ext._src.cluster.servers.control import ShutdownNotice
from tfdist_ext._src.cluster.servers.shutdown import ShutdownTeller

pytestmark = pytest.mark.quick


@pytest.mark.parametrize(
    "notice", [ShutdownNotice(), ShutdownNotice(failed=True), ShutdownNotice(stopped=True)]
)
def test_what_a_restarted_task_finds(tmp_path, monkeypatch, notice):
    def starts_finished(identifier):
        monkeypatch.setenv("TFDIST_EXT_COMPLETION_FILE", f"{tmp_path}/job/{identifier}")
        completion.register()
        return completion.is_finished()

    assert not any(map(starts_finished, ["first", "first", ""]))
    monkeypatch.setenv("TFDIST_EXT_COMPLETION_FILE", f"{tmp_path}/job/chief")
    teller = ShutdownTeller(lambda *arguments: True)
    teller.notice = notice
    teller.say()
    assert starts_finished("first") == (notice == ShutdownNotice())
    assert not starts_finished("second") and not starts_finished("")


def test_an_unwritable_directory_does_not_stop_a_task(tmp_path, monkeypatch):
    (tmp_path / "file").touch()
    monkeypatch.setenv("TFDIST_EXT_COMPLETION_FILE", f"{tmp_path}/file/id")
    completion.register()
    completion.mark_finished()
    assert not completion.is_finished()
