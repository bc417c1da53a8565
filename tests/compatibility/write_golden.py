"""Writes the golden checkpoints of a release; see README.md."""

import argparse
import json
import pathlib
import shutil
import tempfile

from tfdist_ext.testing import WorkerPool

# The step whose checkpoint is kept. Merged updates can cover several batches, so that run may have few steps.
STEPS = {"one_device": 11, "two_workers": 11, "parameter_servers": 11, "default_staleness": 6}
# Within the second `fit` of golden_phases.py; from e41bcde on.
PHASES = {"phases": 11, "phases_sharded": 11}
# From 88a9149 on. A step of `Synchronous()` on two workers covers two batches.
FEATURES = {"raw_ids": 11, "raw_ids_workers": 11, "raw_ids_servers": 5, "sharded_weights": 11}
TWO_WORKERS = ("two_workers", "phases_sharded", "raw_ids_workers", "sharded_weights")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("release", help="name of the new folder under golden/")
    golden = pathlib.Path(__file__).parent / "golden" / parser.parse_args().release
    with WorkerPool() as pool:
        for setup, step in (STEPS | PHASES | FEATURES).items():
            module = "phases" if setup in PHASES else "features" if setup in FEATURES else "programs"
            with tempfile.TemporaryDirectory() as directory:
                result, *_ = pool.run(
                    f"golden_{module}:train",
                    num_workers=2 if setup in TWO_WORKERS else 1,
                    fresh=True,
                    timeout_seconds=300,
                    setup=setup,
                    directory=directory,
                    save_every_steps=step,
                )
                if result.pop("source_tree") != str(pathlib.Path.cwd()):
                    parser.error("the working directory must be the release, and first on PYTHONPATH")
                # A restart also reads the final state of the first phase.
                for kept in (8, step) if setup in PHASES else (step,):
                    (checkpoint,) = pathlib.Path(directory).glob(f"checkpoint-{kept:010}-*")
                    shutil.copytree(checkpoint, golden / setup / checkpoint.name)
            (golden / f"{setup}.json").write_text(json.dumps({**result, "restored_step": step}) + "\n")


if __name__ == "__main__":
    main()
