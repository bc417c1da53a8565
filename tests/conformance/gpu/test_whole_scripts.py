"""An unedited script under `tfdist-ext train` on GPUs has the result of one CPU process, also after a kill."""

import pytest

from tests.tools.scripts import jobs
from tests.tools.scripts import test_whole_scripts as on_cpus

pytestmark = [pytest.mark.processes, pytest.mark.gpu, pytest.mark.full]


@pytest.fixture(scope="module")
def expected(tmp_path_factory):
    folder = tmp_path_factory.mktemp("plain")
    jobs.plain(folder, on_cpus.SEED, on_cpus.SCRIPT, CUDA_VISIBLE_DEVICES="")
    return on_cpus.results_in(folder)


@pytest.mark.parametrize(
    ("cluster", "num_gpus"),
    [
        ("one process", 2),
        ("two workers", 4),
        ("servers", 2),
        ("sharded optimizer", 4),
        ("sharded weights", 2),
    ],
)
def test_the_same_command_resumes_after_a_kill(gpus, expected, tmp_path, cluster, num_gpus):
    with gpus.environment(num_gpus):
        on_cpus.test_the_same_command_resumes_after_a_kill(cluster, expected, tmp_path)
