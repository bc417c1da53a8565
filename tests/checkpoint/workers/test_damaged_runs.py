"""After damage to any one or two files or disks, a script's run ends like an uninterrupted one, or with one error."""

import contextlib
import itertools
import os
import random
import re
import shutil
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tests.checkpoint.copies.test_second_copy import DAMAGE
from tests.tools.scripts.resumable_programs import Interruption, X, Y, network
from tfdist_ext._src.tools.scripts import checkpoints, seeds
from tfdist_ext.checkpoint import TrainingCheckpointManager

pytestmark = [pytest.mark.processes, pytest.mark.full, pytest.mark.timeout(3600)]

# The saved run has checkpoints of steps 4 and 6.
NUM_STEPS, LAST_STEP, NUM_PAIRS = 9, 8, 20


def job(root, seed, last_step=None):
    """Does what `train --checkpoints` does on a host with its own disk. Returns the result and the steps run."""
    strategy = tfdist_ext.MultiWorkerMirroredStrategy()
    host = "abc"[strategy.extended.worker_index]
    directory = f"{root}/{host}"
    Interruption.num_steps, Interruption.last_step = 0, last_step
    keras.utils.clear_session(free_memory=False)
    with (
        mock.patch("socket.gethostname", return_value=host),
        mock.patch.object(checkpoints, "_script"),
        mock.patch.dict(TrainingCheckpointManager.__init__.__kwdefaults__, asynchronous=False),
        contextlib.suppress(InterruptedError),
        contextlib.ExitStack() as stack,
    ):
        stack.callback(tf.random.set_seed, None)
        copy = checkpoints.collect(strategy, directory)
        seeds.set_everywhere(seeds.agree(strategy.process_group, seed, is_given=False, directory=directory))
        checkpoints.resume_every_fit(directory, every_steps=2, second_copy=copy)
        with strategy.scope():
            model = network()
        history = model.fit(X, Y, 16, epochs=3, verbose=0, callbacks=[Interruption()])
        return [model.get_weights(), history.history], Interruption.num_steps


def paths_in(root):
    """Returns the disks and their files, by a name that is the same in every run."""
    found = [path for path in sorted(root.rglob("*")) if path.is_file() or path.parent == root]
    return {re.sub(r"(checkpoint-\d+)[^/]*", r"\1", str(path.relative_to(root))): path for path in found}


def test_no_damage_starts_over_or_changes_the_result(worker_pool, tmp_path):
    def outcomes(name, **arguments):
        return worker_pool.outcomes(
            job, num_workers=3, timeout_seconds=300, root=str(tmp_path / name), **arguments
        )

    expected, _ = outcomes("whole", seed=1)[0].result
    for name, seed in (("saved", 1), ("other", 2)):
        outcomes(name, seed=seed, last_step=LAST_STEP)
        for lock in (tmp_path / name).rglob(".owner*"):  # These processes stay alive.
            lock.unlink()
    rng, others, results = random.Random(0), paths_in(tmp_path / "other"), []
    names = list(paths_in(tmp_path / "saved"))
    pairs = [("a", "b"), ("a", "c"), *rng.sample(list(itertools.combinations(names, 2)), NUM_PAIRS)]
    replaced = [(name,) for name in names if name.endswith(("seed.json", "model.json", ".run"))]
    for number, case in enumerate([*replaced, *itertools.combinations(names, 1), *pairs]):
        paths = paths_in(shutil.copytree(tmp_path / "saved", tmp_path / str(number)))
        for name in case:
            if paths[name].is_dir():
                shutil.rmtree(paths[name])
            elif paths[name].exists():
                damage = rng.choice([*DAMAGE, None]) if paths[name].stat().st_size else os.unlink
                if damage is None or number < len(replaced):
                    shutil.copy(others[name], paths[name])
                else:
                    damage(paths[name])
        # A restart draws another seed, so a lost one shows.
        chief, *followers = outcomes(str(number), seed=3)
        results.append(chief.succeeded)
        if not chief.succeeded:
            assert re.search(r"Checkpoint\w*Error", str(chief.failure)), case
            continue
        for result, num_steps in (one.result for one in (chief, *followers)):
            np.testing.assert_equal(result, expected, str(case))
            assert num_steps <= NUM_STEPS - 4, case
    assert 0 < results.count(False) < len(results) / 4
