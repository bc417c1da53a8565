"""Reads the emulator's event log: what the devices of this process compute, copy and send."""

import collections
import contextlib
import ctypes
import os
from typing import NamedTuple

import keras

# These compute nothing on the device.
_FREE = set(
    "Identity IdentityN Reshape ExpandDims Squeeze ReadVariableOp AssignVariableOp Const NoOp Switch Merge Enter Exit "
    "NextIteration LoopCond StopGradient EnsureShape PreventGradient PartitionedCall StatefulPartitionedCall If While "
    "StatelessIf StatelessWhile IteratorGetNext IteratorGetNextAsOptional OptionalGetValue OptionalFromValue "
    "OptionalNone FakeParam VarHandleOp DestroyResourceOp Bitcast RemoteCall".split()
)
_FREE_PREFIXES = ("Collective", "_Arg", "_Ret", "_Recv", "_Device", "_Host")


class Event(NamedTuple):
    """One entry of the log.

    Attributes:
        kind: "op", or "host op" if all outputs are in host memory; "send" for an edge between devices; "nccl"; or a
            copy: "to device", "to host", "to peer" or "within".
        device: For example "GPU:1".
        op: The operation. For NCCL, the collective and dtype, as in "all-reduce float"; for a copy, the dtype.
        node: The name of the node or edge.
        bytes: The size of the inputs. For NCCL, the larger of input and output.
    """

    kind: str
    device: str
    op: str
    node: str
    bytes: int


def take(keep_logging=False):
    """Returns the events since the last call, and turns the log on or off."""
    function = ctypes.CDLL(os.environ["EMULATED_GPU_LIBRARY"]).take_log
    function.restype = ctypes.c_char_p
    rows = (line.split("\t") for line in function(keep_logging).decode().splitlines())
    return [Event(*row[:4], int(row[4])) for row in rows]


@contextlib.contextmanager
def recording():
    """Yields a list that receives the events of the block when it ends."""
    events = []
    take(keep_logging=True)
    try:
        yield events
    finally:
        events.extend(take())


def is_kernel(event):
    """Returns whether an event launches GPU code. A whole XLA program counts once."""
    is_free = event.op in _FREE or event.op.startswith(_FREE_PREFIXES)
    return event.kind == "op" and "GPU" in event.device and not is_free


def is_xla(event):
    """Returns whether an event runs an XLA program on a GPU."""
    return "GPU" in event.device and event.op.startswith(("__inference", "XlaLaunch", "_XlaRun"))


def is_python(event):
    """Returns whether an event calls Python from a graph."""
    return "PyFunc" in event.op and event.kind != "send"


def wire_bytes(events):
    """Returns the bytes that NCCL's rings send for these events: an all-reduce sends its buffer twice."""
    return sum(event.bytes * (1 + ("all-reduce" in event.op)) for event in events if event.kind == "nccl")


def summary(events):
    """Returns one line: the kernels and XLA programs, then `count/bytes` of each kind of transfer."""
    totals = collections.defaultdict(list)
    for event in events:
        if event.kind in ("to host", "to device", "to peer", "nccl"):
            totals[event.op if event.kind == "nccl" else event.kind].append(event.bytes)
        elif is_python(event):
            totals["python"].append(event.bytes)
    transfers = [f"{name} {len(sizes)}/{sum(sizes)}" for name, sizes in sorted(totals.items())]
    return ", ".join(
        [f"kernels {sum(map(is_kernel, events))}", f"XLA {sum(map(is_xla, events))}", *transfers]
    )


class OfStep(keras.callbacks.Callback):
    """Keeps the `events` from the start of one training step to the start of the next."""

    def __init__(self, number):
        super().__init__()
        self.number, self.events = number, []

    def on_train_batch_begin(self, batch, logs=None):
        if batch == self.number:
            take(keep_logging=True)
        elif batch > self.number and not self.events:
            self.events = take()

    def state_dict(self):
        return {}

    def load_state_dict(self, state):
        pass
