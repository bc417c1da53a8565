"""Counts what one training step does on emulated GPUs, under this package's strategies and TensorFlow's own.

    python -m benchmarks.gpu_counts

The GPU emulator has TensorFlow's real placement, copies and collectives, but not the speed of a GPU, so there
are no times. Counts are per GPU and step, from the first worker. The dense model has eight layers of 1,024 units and
Adam; the table model looks up two IDs and runs two steps per execution. TensorFlow's workers are given the option for
NCCL, without which they sum through host memory.
"""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import json
import os
import pathlib
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any

from benchmarks.machine import write_results
from tests.support import gpu_emulator as emulator
from tfdist_ext._src.cluster.host.ports import ReservedPorts

if TYPE_CHECKING:
    from tests.support.gpu_emulator.traffic import Event

_BATCH_SIZE, _NUM_CALLS, _NUM_TABLE_ROWS = 8, 3, 99
_TIMEOUT_SECONDS = 900
# By name: the number of workers, and the GPUs of each.
_LAYOUTS = {"one GPU": (1, 1), "one process": (1, 2), "two workers": (2, 1)}
_COLUMNS = {
    "kernels": "kernels outside XLA",
    "xla_programs": "XLA programs",
    "nccl_calls": "NCCL calls",
    "traffic": "traffic / data parallelism",
    "early_products": "share of products before the first all-reduce",
    "size_gathers": "gathers of sizes",
    "host_copies": "host copies",
    "python_calls": "Python calls",
}


@dataclasses.dataclass(frozen=True, kw_only=True)
class Case:
    """A model and how it is trained.

    Attributes:
        jit_compile: The argument of `compile`. TensorFlow's strategies need a custom loop for True.
        dtype: The policy of the hidden layers.
        has_table: Whether an embedding replaces the hidden layers.
        normalizes: Whether a `BatchNormalization` follows each hidden layer.
        options: Arguments of `tfdist_ext.MultiWorkerMirroredStrategy`.
        limits: The largest acceptable value of some columns.
    """

    jit_compile: bool | str = "auto"
    dtype: str | None = None
    has_table: bool = False
    normalizes: bool = False
    options: dict[str, bool] = dataclasses.field(default_factory=dict)
    limits: dict[str, float] = dataclasses.field(default_factory=dict)

    @property
    def steps_per_execution(self) -> int:
        """The steps in one call of the training function."""
        return 2 if self.has_table else 1


_SHARDED_LIMITS = {"traffic": 1.05, "size_gathers": 0}
_CASES = {
    "Keras": {"default": Case(), "jit_compile=False": Case(jit_compile=False), "table": Case(has_table=True)},
    "TensorFlow": {
        "default": Case(),
        "compiled gradients": Case(jit_compile=True),
        "16 bits": Case(dtype="mixed_float16"),
        "table": Case(has_table=True),
    },
    "tfdist_ext": {
        "default": Case(limits={"kernels": 60}),
        "jit_compile=False": Case(jit_compile=False, limits={"early_products": 0.7}),
        "shard_optimizer": Case(options={"shard_optimizer": True}, limits=_SHARDED_LIMITS),
        "shard_weights, 16 bits": Case(
            dtype="mixed_float16", options={"shard_weights": True}, limits=_SHARDED_LIMITS
        ),
        "table": Case(has_table=True, limits={"python_calls": 0}),
        "per-replica statistics": Case(normalizes=True, options={"match_single_device": False}),
        "global statistics": Case(
            normalizes=True,
            limits={"python_calls": 0, "size_gathers": 0},
        ),
    },
}


def count(events: Sequence[Event], num_steps: int, weight_bytes: int) -> dict[str, float | None]:
    """Returns the columns for the events of one process, in which all GPUs together ran `num_steps` steps."""
    from tests.support.gpu_emulator import traffic

    nccl = [event for event in events if event.kind == "nccl"]
    copied_bytes = sum(event.bytes for event in events if event.kind == "to peer")
    totals = {
        "kernels": sum(traffic.is_kernel(event) and not traffic.is_xla(event) for event in events),
        "xla_programs": sum(map(traffic.is_xla, events)),
        "nccl_calls": len(nccl),
        # In data parallelism, each of two GPUs sends the size of the gradients in float32.
        "traffic": (traffic.wire_bytes(events) / 2 + copied_bytes) / weight_bytes,
        "size_gathers": sum(
            event.op in ("all-gather int32", "all-gather int64") and event.bytes <= 64 for event in nccl
        ),
        # Empty tensors stand for control edges.
        "host_copies": sum(event.kind in ("to host", "to device") and event.bytes > 0 for event in events),
        "python_calls": sum(map(traffic.is_python, events)),
    }
    first_gpu = [event for event in events if event.device == "GPU:0"]
    products = [
        index for index, event in enumerate(first_gpu) if "MatMul" in event.op and traffic.is_kernel(event)
    ]
    # Smaller sums are losses and counts.
    sums = [
        i
        for i, event in enumerate(first_gpu)
        if event.kind == "nccl" and "reduce" in event.op and event.bytes > 64
    ]
    is_visible = products and sums and not totals["xla_programs"]
    share = sum(index < sums[0] for index in products) / len(products) if is_visible else None
    return {name: total / num_steps for name, total in totals.items()} | {"early_products": share}


def _strategy(library: str, case: Case) -> Any:
    import tensorflow as tf

    has_peers = "TF_CONFIG" in os.environ
    if library == "Keras":
        return tf.distribute.get_strategy()
    if library == "TensorFlow":
        if not has_peers:
            return tf.distribute.MirroredStrategy()
        nccl = tf.distribute.experimental.CommunicationImplementation.NCCL
        options = tf.distribute.experimental.CommunicationOptions(implementation=nccl)
        return tf.distribute.MultiWorkerMirroredStrategy(communication_options=options)
    import tfdist_ext

    if has_peers or case.options.keys() - {"match_single_device"}:
        return tfdist_ext.MultiWorkerMirroredStrategy(**case.options)
    return tfdist_ext.MirroredStrategy(**case.options)


def _model_and_data(library: str, case: Case, strategy: Any, width: int) -> tuple[Any, Any]:
    import keras
    import numpy as np
    import tensorflow as tf

    generator, num_examples = np.random.default_rng(0), _BATCH_SIZE * _NUM_CALLS * case.steps_per_execution
    embedding = keras.layers.Embedding
    if library == "tfdist_ext":
        from tfdist_ext.layers import ShardedEmbedding as embedding  # noqa: N813
    with strategy.scope():
        if case.has_table:
            x = generator.integers(_NUM_TABLE_ROWS, size=(num_examples, 2))
            hidden = [embedding(_NUM_TABLE_ROWS, 4), keras.layers.Flatten()]
        else:
            x = generator.random((num_examples, width), "float32")
            hidden = [keras.layers.Dense(width, "tanh", dtype=case.dtype) for _ in range(8)]
        if case.normalizes:
            hidden = [one for layer in hidden for one in (layer, keras.layers.BatchNormalization())]
        model = keras.Sequential(
            [keras.Input(x.shape[1:], dtype=x.dtype.name), *hidden, keras.layers.Dense(1)]
        )
        jit_compile = "auto" if library == "TensorFlow" else case.jit_compile
        model.compile("adam", "mse", steps_per_execution=case.steps_per_execution, jit_compile=jit_compile)
    return model, tf.data.Dataset.from_tensor_slices((x, np.ones((num_examples, 1), "float32"))).batch(
        _BATCH_SIZE
    )


def _events_of_fit(model: Any, data: Any) -> list[Event]:
    from tests.support.gpu_emulator import traffic

    second_call = traffic.OfStep(model.steps_per_execution)
    model.fit(data, callbacks=[second_call], shuffle=False, verbose=0)
    return second_call.events


def _events_of_custom_loop(model: Any, data: Any, jit_compile: bool) -> list[Event]:
    import tensorflow as tf

    from tests.support.gpu_emulator import traffic

    strategy = model.distribute_strategy
    with strategy.scope():
        if not model.optimizer.built:
            model.optimizer.build(model.trainable_variables)

    def gradients_of(x: tf.Tensor, y: tf.Tensor) -> list[Any]:
        with tf.GradientTape() as tape:
            loss = tf.reduce_sum(tf.square(model(x, training=True) - y)) / _BATCH_SIZE
        return tape.gradient(loss, model.trainable_variables)

    compute = tf.function(gradients_of, jit_compile=True) if jit_compile else gradients_of

    @tf.function
    def train(batches: Any) -> None:
        for _ in range(model.steps_per_execution):
            strategy.run(
                lambda x, y: model.optimizer.apply(compute(x, y), model.trainable_variables), next(batches)
            )

    batches = iter(strategy.experimental_distribute_dataset(data.repeat()))
    for _ in range(_NUM_CALLS):
        with traffic.recording() as events:
            train(batches)
    return events


def _work(library: str, width: int) -> Iterator[dict[str, Any]]:
    """Yields a row for each case of a library, in one worker."""
    import tensorflow as tf

    stock = None if library == "tfdist_ext" else _strategy(library, Case())  # It can be created only once.
    for name, case in _CASES[library].items():
        try:
            strategy = stock or _strategy(library, case)
        except ValueError as error:
            reason = str(error).partition(";")[0]
            yield {"library": library, "case": name, "loop": f"not run: {reason}", **dict.fromkeys(_COLUMNS)}
            continue
        model, data = _model_and_data(library, case, strategy, width)
        loop, events = "fit", None
        if library == "TensorFlow" and case.jit_compile is True:
            loop = "custom (`fit` turns XLA off)"
        else:
            try:
                events = _events_of_fit(model, data)
            except (ValueError, RuntimeError, tf.errors.InvalidArgumentError) as error:
                if library != "TensorFlow":
                    raise
                loop = f"custom (`fit` raises {type(error).__name__})"
        if events is None:
            events = _events_of_custom_loop(model, data, case.jit_compile is True)
        num_gpus = len(os.environ["CUDA_VISIBLE_DEVICES"].split(","))
        counts = count(events, num_gpus * case.steps_per_execution, 4 * model.count_params())
        yield {"library": library, "case": name, "loop": loop, **counts}


def measure(layout: str, library: str, width: int) -> list[dict[str, Any]]:
    """Returns the rows of a library, from new processes.

    Raises:
        RuntimeError: A worker failed or did not finish.
    """
    num_workers, num_gpus = _LAYOUTS[layout]
    reserved = ReservedPorts(num_workers)
    cluster = {"worker": [f"127.0.0.1:{port}" for port in reserved.ports]}
    with contextlib.ExitStack() as stack:
        inherited = os.environ | stack.enter_context(emulator.host(num_workers * num_gpus))
        inherited.pop("TF_CONFIG", None)
        folder, workers = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory())), []
        log = stack.enter_context(open(folder / "log", "w"))
        reserved.release()
        for index in range(num_workers):
            own = {
                "CUDA_VISIBLE_DEVICES": ",".join(map(str, range(index * num_gpus, (index + 1) * num_gpus)))
            }
            if num_workers > 1:
                own["TF_CONFIG"] = json.dumps(
                    {"cluster": cluster, "task": {"type": "worker", "index": index}}
                )
            task = json.dumps([library, width, str(folder / f"{index}.json")])
            command = [sys.executable, "-m", "benchmarks.gpu_counts", "--worker", task]
            workers.append(
                stack.enter_context(subprocess.Popen(command, env=inherited | own, stdout=log, stderr=log))
            )
            stack.callback(workers[-1].kill)
        deadline = time.monotonic() + _TIMEOUT_SECONDS
        while (codes := [worker.poll() for worker in workers]) != [0] * num_workers:
            if any(codes) or time.monotonic() > deadline:
                output = (folder / "log").read_text(errors="replace")[-4000:]
                raise RuntimeError(f"{library} on {layout} did not finish; exit codes {codes}:\n{output}")
            time.sleep(0.1)
        return [{"layout": layout, **row} for row in json.loads((folder / "0.json").read_text())]


def line_of(row: dict[str, Any]) -> str:
    """Returns a row of the table, with a verdict after each count that has a limit."""
    cells, limits = [row["library"], row["case"], row["loop"]], _CASES[row["library"]][row["case"]].limits
    for column in _COLUMNS:
        value = row[column]
        cells.append("-" if value is None else f"{round(value, 2):g}")
        if column in limits and row["kernels"] is not None:
            is_met = value is not None and value <= limits[column]
            cells[-1] += f" (limit {limits[column]:g}: {'met' if is_met else 'MISSED'})"
    return f"| {' | '.join(cells)} |"


def main(arguments: Sequence[str] | None = None) -> None:
    """Prints a table for each layout."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--layouts", nargs="+", choices=_LAYOUTS, default=list(_LAYOUTS), help="default: all")
    parser.add_argument(
        "--width", type=int, default=1024, help="units of each layer; the limits are for 1024"
    )
    parser.add_argument("--output", help="also write the rows to this JSON file")
    parser.add_argument("--worker", type=json.loads, help=argparse.SUPPRESS)
    options = parser.parse_args(arguments)
    if options.worker:
        library, width, path = options.worker
        pathlib.Path(path).write_text(json.dumps(list(_work(library, width))))
        return
    if options.width < 1:
        parser.error("--width must be positive")
    if reason := emulator.why_not():
        sys.exit(reason)
    print("Counts per GPU and step on emulated GPUs. They do not show speed.")
    print("One process has two GPUs, and two workers have one each.")
    rows = []
    for layout in options.layouts:
        header = [layout, "case", "loop", *_COLUMNS.values()]
        print(f"\n| {' | '.join(header)} |\n{'|---' * len(header)}|")
        for library in ["Keras"] if layout == "one GPU" else ["TensorFlow", "tfdist_ext"]:
            rows += (measured := measure(layout, library, options.width))
            print("\n".join(map(line_of, measured)), flush=True)
    if options.output:
        write_results(options.output, rows)


if __name__ == "__main__":
    main()
