"""Weights that are read inside loops, branches and functions of TensorFlow train as on one device."""

import pytest

from tests.parameter_server.in_process import inner_graph_programs as programs
from tests.synchronous.mirrored.oracle import TOLERANCE
from tfdist_ext.testing import WorkerPool

pytestmark = pytest.mark.processes


@pytest.mark.full
@pytest.mark.parametrize("group", ["named", "others"])
def test_f1_weights_read_in_inner_graphs_train_as_on_one_device(chief, group):
    """Sequential SGD on float64; the first weights of each kind must move on one device, and alike on workers."""
    result = chief(programs.against_one_device, group=group)
    for path, weight in result.items():
        assert weight["moved"] > 1e-4, path
        assert weight["difference"] < TOLERANCE, path


@pytest.mark.full
def test_f1_a_layer_that_is_a_function_is_traced_for_each_use(chief):
    assert max(chief(programs.traced_again)) < TOLERANCE


@pytest.mark.full
def test_a_large_table_that_is_read_in_a_loop_trains(chief):
    result = chief(programs.table_in_a_loop)
    assert max(result.values()) < TOLERANCE


def test_f1_a_missing_gradient_is_keras_warning_and_a_lost_one_an_error(chief):
    result = chief(programs.missing_gradients)
    (warning,) = result["unused"]["warned"]
    assert "unused/bias" in warning and "matrix" not in warning
    assert result["unused"]["error"] == "" and result["unused"]["moved"]
    assert "`lost/matrix`" in result["lost"]["error"] and not result["lost"]["moved"]
    # What it assigns cannot leave its branch: its steps run as a whole.
    assert result["counting"]["error"] == "" and result["counting"]["moved"]


@pytest.mark.full
def test_f1_replicas_warn_of_a_missing_gradient_once(worker_pool):
    (warned,) = worker_pool.run(programs.warnings_of_two_replicas, num_workers=1, devices=2)
    assert len(warned) == 1 and "unused/bias" in warned[0]


@pytest.mark.full
def test_f1_a_state_for_each_row_flows_in_order_or_is_refused_by_name(chief):
    result = chief(programs.states_of_rows)
    assert max(result["differences"]) < TOLERANCE
    for refused in ("synchronous", "evaluate", "predict"):
        assert "stateful" in result[refused] and "rnn_state" in result[refused], refused


def test_functions_that_are_named_by_their_content_stay_for_the_next_model(chief):
    """The loops of `keras.losses.CTC`: a second model's would be forgotten with those of the first."""
    assert chief(programs.freed_function_of_an_old_kind) == [True, True]


@pytest.mark.full
def test_functions_that_are_named_by_their_content_reach_a_cluster_that_comes_after_them():
    """The loops of CTC have the same names on one device, where TensorFlow has sent them to nobody."""
    with WorkerPool() as pool:
        (found,) = pool.run(programs.after_one_device, num_workers=1, cluster=(2, 1))
    assert found["distributed"] == pytest.approx(found["alone"], rel=1e-6)  # Single precision.
