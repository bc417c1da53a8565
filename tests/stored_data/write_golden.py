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
# From 0.4.0 on. Saves are 3 steps apart, so this is the second increment of a chain.
INCREMENTS = {"increments_workers": 9, "increments_servers": 9}
PROGRAMS = {"programs": STEPS, "phases": PHASES, "features": FEATURES, "increments": INCREMENTS}
TWO_WORKERS = ("two_workers", "phases_sharded", "raw_ids_workers", "sharded_weights", "increments_workers")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("release", help="name of the new folder under golden/")
    golden = pathlib.Path(__file__).parent / "golden" / parser.parse_args().release
    with WorkerPool() as pool:
        for setup, step in (STEPS | PHASES | FEATURES | INCREMENTS).items():
            (module,) = (name for name, setups in PROGRAMS.items() if setup in setups)
            with tempfile.TemporaryDirectory() as directory:
                result, *_ = pool.run(
                    f"golden_{module}:train",
                    num_workers=2 if setup in TWO_WORKERS else 1,
                    fresh=True,
                    timeout_seconds=300,
                    setup=setup,
                    directory=directory,
                    save_every_steps=3 if setup in INCREMENTS else step,
                )
                if result.pop("source_tree") != str(pathlib.Path.cwd()):
                    parser.error("the working directory must be the release, and first on PYTHONPATH")
                # A restart also reads the final state of the first phase, or the earlier links of a chain.
                earlier = (8,) if setup in PHASES else (3, 6) if setup in INCREMENTS else ()
                for kept in (*earlier, step):
                    (checkpoint,) = pathlib.Path(directory).glob(f"checkpoint-{kept:010}-*")
                    shutil.copytree(checkpoint, golden / setup / checkpoint.name)
            (golden / f"{setup}.json").write_text(json.dumps({**result, "restored_step": step}) + "\n")


if __name__ == "__main__":
    main()
