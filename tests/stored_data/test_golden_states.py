"""Each kind of state that a release can save has a checkpoint of that release, which resumes exactly."""

import json
import pathlib
import shutil
import sys
import types
from unittest import mock

import numpy as np
import pytest
import tensorflow as tf

from tests.stored_data import golden_states
from tests.support import tiers

pytestmark = pytest.mark.processes
# These change their process: they create global generators, or add checkpoints to every `fit`.
FRESH = ("custom_loop", "search")


class Saved:
    """The checkpoint of a setup, read without the code under test."""

    def __init__(self, golden, setup):
        self.folder = max((golden / setup).rglob("checkpoint-*"))
        self.python = json.loads((self.folder / "worker-00000.json").read_text())
        manifest = json.loads((self.folder / "manifest.json").read_text())
        assert manifest["fingerprint"]["tfdist_ext"] == golden.parent.name

    def tensors(self, bundle="state"):
        reader = tf.train.load_checkpoint(str(self.folder / bundle))
        return {key: reader.get_tensor(key) for key in reader.get_variable_to_shape_map()}

    def roots(self, bundle="state"):
        return {key.partition("/")[0] for key, _ in tf.train.list_variables(str(self.folder / bundle))}


@pytest.fixture(params=tiers.short(["0.5.0"], ["0.5.0", "0.6.0"]))
def golden(request):
    return pathlib.Path(__file__).parent / "golden" / request.param / "states"


@pytest.fixture
def assert_resumes(golden, worker_pool, tmp_path):
    """Checks that a copy of a setup trains a number of steps, and then has a stored result on every worker."""

    def check(setup, num_steps, stored="uninterrupted", function=golden_states.train, **arguments):
        expected = json.loads((golden / f"{setup}.json").read_text())[stored]
        for outcome in worker_pool.run(
            function,
            num_workers=golden_states.num_workers(setup),
            devices=golden_states.num_devices(setup),
            fresh=setup in FRESH,
            timeout_seconds=240,
            setup=setup,
            directory=str(shutil.copytree(golden / setup, tmp_path, dirs_exist_ok=True)),
            **arguments,
        ):
            assert outcome["num_steps"] == num_steps
            assert outcome["result"].keys() == expected.keys()
            for key, value in outcome["result"].items():
                assert np.shape(value) == np.shape(expected[key]), key
                # Rounding differs between CPUs and Keras versions: 6 float32 steps of about 1e-7 each.
                np.testing.assert_allclose(value, expected[key], rtol=0, atol=2e-6, err_msg=key)

    return check


@pytest.mark.parametrize("setup", ["averaged", "best", "edited"])
def test_a_finished_fit_continues_with_more_epochs(setup, golden, assert_resumes):
    saved = Saved(golden, setup)
    assert saved.python["before_end"] and "before_end" in saved.roots()
    assert saved.python["is_end_edited"] == (setup == "edited")
    if setup == "averaged":
        assert all(saved.python["after_end"][key] != saved.python[key] for key in ("random", "objects"))
    assert_resumes(setup, 4)


@pytest.mark.parametrize("setup", ["averaged", "best", "edited"])
def test_a_finished_fit_returns_its_final_state(setup, golden, assert_resumes):
    assert Saved(golden, setup).python["ends_fit"]
    assert_resumes(setup, 0, "first_run", epochs=2)


def test_a_stopped_fit_continues_within_its_epoch(golden, assert_resumes):
    python = Saved(golden, "stopped").python
    stop = python["stopped_within"]
    assert python["stopped"] and stop["batch"] == 2 and stop["metrics"]
    assert 0 < stop["log_files"]["log.csv"][0] < python["log_files"]["log.csv"][0]
    assert python["callbacks"]["LossTally"]["kind"] == "state_dict"
    assert_resumes("stopped", 6)


def test_a_stopped_fit_is_finished_by_default(golden, assert_resumes):
    assert Saved(golden, "stopped").python["finished_fits"][0]["is_stopped"]
    assert_resumes("stopped", 0, "first_run", continue_stopped=False)


@pytest.mark.full
def test_a_custom_loop_resumes_with_its_objects_and_iterator(golden, assert_resumes):
    saved = Saved(golden, "custom_loop")
    assert saved.python["fit"] == 0 and "tally" in saved.python["objects"]
    assert saved.roots() >= {"optimizer", "scale", "noise", "mean"}
    generators = {key.split("/")[1] for key in saved.tensors() if key.startswith("random/")}
    assert generators == {"tensorflow_global_generator", "keras_global_seed_generator"}
    assert saved.python["input"]["how"] == "iterator" and "iterator" in saved.roots("worker-00000-iterator")
    assert_resumes("custom_loop", 6)


def test_two_optimizers_and_untracked_variables_resume_with_an_iterator(golden, assert_resumes):
    saved = Saved(golden, "two_optimizers")
    maker, critic = (set(saved.python["optimizers"][f"0/{name}_optimizer"]) for name in ("maker", "critic"))
    assert len(maker) == len(critic) == 2 and maker.isdisjoint(critic)
    assert saved.roots() >= {"in_containers", "in_objects"}
    assert saved.python["input"]["how"] == "iterator" and "iterator" in saved.roots("worker-00000-iterator")
    assert_resumes("two_optimizers", 6)


def test_py_datasets_resume_and_the_log_file_loses_its_later_row(golden, assert_resumes):
    python = Saved(golden, "py_dataset").python
    saved = python["fit_input"]
    assert saved["python"].keys() == {"training", "validation"} and saved["validation"]["passes"]
    assert {call["action"] for call in saved["calls"]} >= {"on_epoch_end", "set_up"}
    assert 0 < python["log_files"]["log.csv"][0] < (golden / "py_dataset/log.csv").stat().st_size
    assert_resumes("py_dataset", 6)


def test_a_generator_resumes_with_a_random_validation_dataset(golden, assert_resumes):
    saved = Saved(golden, "generator").python["fit_input"]
    assert saved["python"]["training"]["needed_passes"] and saved["calls"][0]["action"] == "read"
    assert saved["validation"]["passes"] and saved["validation"]["variables"]
    assert_resumes("generator", 6)


def test_a_dataset_draws_the_order_of_its_open_pass_again(golden, assert_resumes):
    assert "numpy" in Saved(golden, "from_generator").python["fit_input"]["generators_at_opening"]
    assert_resumes("from_generator", 6)


def test_an_unseeded_shuffle_and_the_variables_of_a_dataset_resume(golden, assert_resumes):
    saved = Saved(golden, "unseeded").python["input"]
    assert saved["seeding"] and saved["variables"]
    assert saved["variables_at_first_opening"] != saved["variables_at_opening"]
    assert_resumes("unseeded", 6)


def test_saved_idf_weights_replace_those_of_other_texts(golden, assert_resumes):
    saved = Saved(golden, "adapted")
    assert "idf_weights" in saved.roots("vocabularies")
    assert set(json.loads(saved.python["paths"][".lora_scales"]).values()) == {2.0}
    assert_resumes("adapted", 6, texts=["d c", "d b", "d", "d c a"])


def train_with_residuals_across_epochs(**arguments):
    """The releases that wrote these checkpoints did not apply the residuals at the end of an epoch."""
    with mock.patch("tfdist_ext._src.synchronous.residuals._apply"):
        return golden_states.train(**arguments)


@pytest.mark.full
def test_each_worker_gets_the_remainder_of_its_compressed_gradients(golden, assert_resumes):
    first, second = (Saved(golden, "compressed").tensors(f"worker-0000{worker}-arrays") for worker in (0, 1))
    assert first.keys() == second.keys()
    assert any(np.any(first[key] != second[key]) for key in first)
    assert_resumes("compressed", 6, function=train_with_residuals_across_epochs)


@pytest.mark.parametrize("golden", ["0.6.0"], indirect=True)
def test_a_finished_call_gets_back_its_file_and_its_validation_passes(golden, assert_resumes):
    python = Saved(golden, "saved_files").python
    assert python["finished_fits"][0]["validation_passes"] and python["files"][0]["copy"]
    assert_resumes("saved_files", 6)


@pytest.mark.full
@pytest.mark.parametrize("golden", ["0.6.0"], indirect=True)
def test_each_stock_replica_gets_its_own_state(golden, assert_resumes):
    assert Saved(golden, "stock_replicas").tensors("worker-00000-arrays")
    assert_resumes("stock_replicas", 6)


class Trial:
    """Stands in for an Optuna trial, its study and its stored form."""

    def __init__(self):
        self.number, self.study, self.intermediate_values = 0, self, {}

    def ask(self):
        return self

    def get_trials(self, deepcopy):
        return [self]

    def report(self, value, step):
        self.intermediate_values[step] = value

    def should_prune(self):
        return False


def train_without_optuna(**arguments):
    with mock.patch.dict(sys.modules, optuna=types.SimpleNamespace(Trial=Trial, create_study=Trial)):
        return golden_states.train(**arguments)


@pytest.mark.full
@pytest.mark.parametrize("library", ["optuna", "stand_in"])
def test_a_script_gets_its_trial_reports_and_the_objects_of_its_callback(library, golden, assert_resumes):
    if library == "optuna":
        pytest.importorskip("optuna")
    python = Saved(golden, "search").python
    assert [len(reports) for reports in python["trial_reports"]] == [1]
    monitor = python["callbacks"]["Monitor"]
    assert monitor["held"].keys() == {"total/0/0", "generator/0/0"} and monitor["in_place"] == ["seen"]
    assert_resumes("search", 6, function=golden_states.train if library == "optuna" else train_without_optuna)
