"""A job whose checkpoints lie in a bucket is killed, goes on on another host, and ends with the same bits."""

import os
import subprocess
import sys

import pytest

from tests.cluster.processes import environment_of_a_task

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("preloaded_python")]


@pytest.fixture
def bucket():
    """Variables of an environment in which S3 is a server of this process."""
    from moto.server import ThreadedMotoServer

    server = ThreadedMotoServer(ip_address="127.0.0.1", port=0, verbose=False)
    server.start()
    host, port = server.get_host_and_port()
    variables = {
        "AWS_ENDPOINT_URL": f"http://{host}:{port}", "AWS_ACCESS_KEY_ID": "nobody", "AWS_SECRET_ACCESS_KEY": "nothing",
        "AWS_DEFAULT_REGION": "us-east-1",
    }  # fmt: skip
    import boto3

    boto3.client(
        "s3", endpoint_url=variables["AWS_ENDPOINT_URL"], region_name="us-east-1", aws_access_key_id="nobody",
        aws_secret_access_key="nothing",
    ).create_bucket(Bucket="training")  # fmt: skip
    yield variables
    server.stop()


def train(directory, spill, *flags, **variables):
    """Runs the job once; returns its exit code and what it said of its weights."""
    command = [sys.executable, "-m", "examples.crash_and_resume.main", "--directory", directory, *flags]
    environment = {**environment_of_a_task(), "TFDIST_EXT_SPILL": str(spill), **variables}
    done = subprocess.run(
        command, env=environment, capture_output=True, text=True, timeout=240, check=False, stdin=subprocess.DEVNULL
    )  # fmt: skip
    said = [line for line in done.stdout.splitlines() if line.startswith(("weights ", "each example "))]
    return done.returncode, said or done.stderr[-3000:]


def test_killed_here_and_finished_there(bucket, tmp_path):
    url = "s3://training/run"
    assert train(url, tmp_path / "here", "--kill-at-steps", "70", **bucket)[0] == -9
    finished = train(url, tmp_path / "there", TFDIST_RESTART_COUNT="1", **bucket)
    assert finished == train(str(tmp_path / "folder"), tmp_path / "unused")
    assert "after 135 steps" in finished[1][0] and finished[1][1] == "each example seen 3 times"
    inspected = subprocess.run(
        [sys.executable, "-m", "tfdist_ext", "inspect", url, "--verify"],
        env={**environment_of_a_task(), **bucket}, capture_output=True, text=True, timeout=120, check=True,
    )  # fmt: skip
    assert "135" in inspected.stdout
    # What is stored waits nowhere.
    left = [
        name for _, folders, _ in os.walk(tmp_path / "there") for name in folders if "checkpoint-" in name
    ]
    assert left == []
