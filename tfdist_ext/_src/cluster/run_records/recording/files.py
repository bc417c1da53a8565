"""Where do the records of a run lie, and what do their lines look like?

`DIR/records/TASK-START.jsonl`, one file a process and start, each line one record as JSON. A file whose last line is
cut off, because its process was killed, is read up to there.
"""

from __future__ import annotations

import json
import pathlib
import time
from collections.abc import Iterator, Sequence

from tfdist_ext._src.base import format_versions, json_input
from tfdist_ext._src.base.input_limits import MAX_RECORDS_BYTES, MAX_STORED_BYTES
from tfdist_ext._src.cluster.run_records.recording.windows import Record

FOLDER = "records"
FORMAT = 1


def files_of(directory: str | pathlib.Path) -> list[pathlib.Path]:
    """Returns the files with the records of a folder; none where no run was written down."""
    return sorted(pathlib.Path(directory, FOLDER).glob("*.jsonl"))


class LinesFile:
    """A `writer.Sink` of JSON lines.

    Args:
        directory: Folder of the run; made if it is not there.
        task: Name of this process, for instance "worker:0".
    """

    def __init__(self, directory: str | pathlib.Path, task: str):
        folder = pathlib.Path(directory, FOLDER)
        folder.mkdir(parents=True, exist_ok=True)
        name = f"{task.replace(':', '-')}-{time.time_ns() // 1_000_000}.jsonl"
        self._file = (folder / name).open("x", encoding="utf-8")

    def write(self, records: Sequence[Record]) -> None:
        """See `writer.Sink`."""
        self._file.write("".join(f"{json.dumps(record, default=str)}\n" for record in records))
        self._file.flush()

    def close(self) -> None:
        """See `writer.Sink`."""
        self._file.close()


class Follower:
    """Reads the records of a run while they are written.

    Args:
        directory: Folder of the run.
    """

    def __init__(self, directory: str | pathlib.Path):
        self._directory = directory
        self._read_to: dict[pathlib.Path, int] = {}

    def new(self) -> list[Record]:
        """Returns what has come since the last call, at first all there is; those of a process in order.

        Raises:
            FileNotFoundError: Nothing was ever written.
            ValueError: A file is damaged or has an unsupported format version, or the files are too large.
        """
        files = files_of(self._directory)
        if not files:
            raise FileNotFoundError(
                f"No records of a run in {self._directory}. They are written by `tfdist-ext run --report "
                f"{self._directory} -- ...`, or by the callback `tfdist_ext.diagnostics.RunRecorder`."
            )
        if sum(file.stat().st_size - self._read_to.get(file, 0) for file in files) > MAX_RECORDS_BYTES:
            raise ValueError(
                f"The run records in {files[0].parent} exceed {MAX_RECORDS_BYTES >> 30} GiB. Move the files of some "
                "tasks or of earlier starts elsewhere."
            )
        return [record for file in files for record in self._new_of(file)]

    def _new_of(self, file: pathlib.Path) -> Iterator[Record]:
        with file.open("rb") as lines:
            lines.seek(self._read_to.get(file, 0))
            while line := lines.readline(MAX_STORED_BYTES + 1):
                if not line.endswith(b"\n") and len(line) <= MAX_STORED_BYTES:
                    return  # It is being written, or its process was killed.
                self._read_to[file] = self._read_to.get(file, 0) + len(line)
                try:
                    record = json_input.parse(line, max_bytes=MAX_STORED_BYTES)
                except ValueError as error:
                    raise ValueError(f"A line of {file} {error}. Delete that line or the file.") from None
                if isinstance(record, dict) and "kind" in record:
                    format_versions.check(record, FORMAT, f"Run record {file}")
                    yield record


def read_records(directory: str | pathlib.Path) -> list[Record]:
    """Reads the records of all processes of a run.

    Args:
        directory: Folder of the run.

    Returns:
        The records; those of a process in order.

    Raises:
        FileNotFoundError: There are none.
        ValueError: A file is damaged or has an unsupported format version, or the files are too large.
    """
    return Follower(directory).new()
