"""`gs://` checkpoints work through gcsfs, against a mock on loopback. `.ci/full gcs` installs gcsfs."""

import fsspec
import pytest

from tests.checkpoint.stores.bucket_job import NUM_STEPS, Job
from tests.checkpoint.stores.buckets import FakeGcs, served
from tfdist_ext._src.checkpoint.stores.object_store import FsspecStore

pytestmark = [pytest.mark.processes, pytest.mark.packages, pytest.mark.full]
URL = "gs://training/run"


@pytest.fixture
def gcs(monkeypatch, tmp_path):
    application = FakeGcs()
    with served(application) as endpoint:
        # Anonymous access skips the credential lookup. The extended client would query Google for the bucket type.
        monkeypatch.setenv("GCSFS_EXPERIMENTAL_ZB_HNS_SUPPORT", "false")
        monkeypatch.setenv("STORAGE_EMULATOR_HOST", endpoint)
        monkeypatch.setenv("NO_GCE_CHECK", "true")
        monkeypatch.setenv("TFDIST_EXT_SPILL", str(tmp_path))
        for protocol in ("gs", "gcs"):
            monkeypatch.setitem(fsspec.config.conf, protocol, {"token": "anon", "endpoint_url": endpoint})
        gcsfs = pytest.importorskip("gcsfs", exc_type=ModuleNotFoundError)
        assert fsspec.get_filesystem_class("gs") is gcsfs.core.GCSFileSystem
        yield application


def test_fit_saves_through_an_outage_and_another_host_restores(gcs, monkeypatch, tmp_path):
    Job(URL).fit({1: lambda: setattr(gcs, "is_down", True), 3: lambda: setattr(gcs, "is_down", False)})
    assert len({name.split("/")[1] for name in gcs.objects} - {"checkpoint"}) == 1
    monkeypatch.setenv("TFDIST_EXT_SPILL", str(tmp_path / "elsewhere"))
    job = Job(URL)
    assert job.manager.restore_or_initialize().step == job.weight == NUM_STEPS


def test_the_lock_is_created_only_once(gcs):
    store = FsspecStore(URL)
    store.put(".owner", b"first", is_new=True)
    with pytest.raises(FileExistsError):
        store.put(".owner", b"second", is_new=True)
    assert store.get(".owner") == b"first"
