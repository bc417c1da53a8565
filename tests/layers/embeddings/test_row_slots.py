"""Finds the optimizer variables that have the rows of a table."""

import keras
import pytest
from keras import optimizers

from tfdist_ext._src.sharding.slots import row_slots


def variables(*shapes):
    return [keras.Variable("zeros", shape, name=f"v{index}") for index, shape in enumerate(shapes)]


def names(optimizer, table):
    return [slot.name for slot in row_slots(optimizer, table)]


class Custom(keras.Optimizer):
    """Has a slot of shape `shape_of(variable)` for each variable, and one state that all share."""

    def __init__(self, shape_of, trained, is_named=False, is_listed=False):
        super().__init__(0.1)
        self.build(trained)
        self.shared = self.add_variable((1,), name="shared")
        slots = [
            self.add_variable(shape_of(v), name=f"{v.path}_sum" if is_named else f"sum{index}")
            for index, v in enumerate(trained)
        ]
        self.sums = slots if is_listed else dict(enumerate(slots))


def test_slots_of_wrapped_optimizers_include_averages_and_accumulators():
    first, second, bias = trained = variables((5, 2), (5, 2), (5,))
    adam, sgd = optimizers.Adam(use_ema=True, gradient_accumulation_steps=2), optimizers.SGD(momentum=0.9)
    optimizer = optimizers.LossScaleOptimizer(
        optimizers.MultiOptimizer(lambda v: sgd if v is second else adam)
    )
    assert row_slots(optimizer, first) == []
    optimizer.build(trained)
    assert names(optimizer, first) == ["v0_average", "v0_gradient_accumulator", "v0_momentum", "v0_velocity"]
    assert names(optimizer, second) == ["v1_momentum"]
    assert len(names(optimizer, bias)) == 4


def test_variables_with_one_path_keep_their_own_slots():
    trained, optimizer = variables((5, 2)) + variables((5, 2)), optimizers.SGD(momentum=0.9)
    optimizer.build(trained)
    for variable, momentum in zip(trained, optimizer.momentums, strict=True):
        assert list(map(id, row_slots(optimizer, variable))) == [id(momentum)]


def test_only_the_row_factor_of_adafactor_has_rows():
    trained, optimizer = variables((3, 3)), optimizers.Adafactor()
    optimizer.build(trained)
    assert list(map(id, row_slots(optimizer, trained[0]))) == [id(optimizer._r[0]), id(optimizer._v[0])]


@pytest.mark.parametrize("rest", [(), (1,)])
def test_custom_slots_are_found_by_name_position_or_number_of_rows(rest):
    def shape_of(variable):
        return variable.shape[0], *rest

    trained = variables((5, 2), (5, 3), (7, 2), (1, 2))
    named, listed, neither = (
        Custom(shape_of, trained, **one) for one in ({"is_named": True}, {"is_listed": True}, {})
    )
    assert [names(named, v) for v in trained] == [["v0_sum"], ["v1_sum"], ["v2_sum"], ["v3_sum"]]
    assert [names(listed, v) for v in trained] == [["sum0"], ["sum1"], ["sum2"], ["sum3"]]
    assert names(neither, trained[2]) == ["sum2"]
    with pytest.raises(ValueError, match="unknown which variable"):
        row_slots(neither, trained[0])


def test_column_statistics_have_no_rows():
    table, _, square = trained = variables((5, 2), (3, 5), (4, 4))
    optimizer = Custom(lambda variable: (variable.shape[1],), trained, is_listed=True)
    assert names(optimizer, table) == []
    with pytest.raises(ValueError, match="the rows or the columns"):
        row_slots(optimizer, square)
