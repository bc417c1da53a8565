"""One DDP worker of `benchmarks.hosts.uneven`. Its first arguments are a folder, and "even", "fitted" or "keras"."""

from __future__ import annotations

import sys
from typing import Any

import torch
from torch import nn

from benchmarks.hosts.uneven_workload import (
    BACKWARD_SECONDS,
    BATCH_SIZE,
    DEPTH,
    FORWARD_SECONDS,
    SLOWDOWNS,
    WIDTH,
    Host,
)
from benchmarks.scaling.torch_task import join


class _Work(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, x: torch.Tensor, host: Host) -> torch.Tensor:
        context.host = host
        host.compute(FORWARD_SECONDS, len(x))
        return x.clone()

    @staticmethod
    def backward(context: Any, gradient: torch.Tensor) -> tuple[torch.Tensor, None]:
        context.host.compute(BACKWARD_SECONDS, len(gradient))
        return gradient, None


class _Block(nn.Linear):
    def __init__(self, host: Host):
        super().__init__(WIDTH, WIDTH)
        self._host = host

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return _Work.apply(super().forward(x).tanh(), self._host)


def measure(host: Host, is_fitted: bool) -> None:
    """Trains a new model. A fitted batch is the best fixed one for the host."""
    speeds = [1 / slowdown if is_fitted else 1 for slowdown in SLOWDOWNS[host.condition]]
    x = torch.rand(round(BATCH_SIZE * speeds[host.index] / sum(speeds)), WIDTH)
    blocks = nn.Sequential(*(_Block(host) for _ in range(DEPTH)))
    model = nn.parallel.DistributedDataParallel(blocks, bucket_cap_mb=1)
    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    for _ in range(host.num_steps):
        optimizer.zero_grad()
        (nn.functional.mse_loss(model(x), x) * len(x) * len(speeds) / BATCH_SIZE).backward()
        optimizer.step()
        host.step_ended()
    host.report()


def measure_keras(host: Host) -> None:
    """Trains the model with Keras, which wraps it in DDP under `torchrun`."""
    import keras

    class Work(keras.Layer):
        def compute_output_shape(self, shape: Any) -> Any:
            return shape

        def call(self, x: torch.Tensor) -> torch.Tensor:
            return _Work.apply(x, host)

    layers = [layer for _ in range(DEPTH) for layer in (keras.layers.Dense(WIDTH, "tanh"), Work())]
    model = keras.Sequential([keras.Input((WIDTH,)), *layers])
    model.compile(keras.optimizers.SGD(0.05), "mse")
    size = BATCH_SIZE // len(SLOWDOWNS[host.condition])
    x = torch.rand(size * host.num_steps, WIDTH)
    callback = keras.callbacks.LambdaCallback(on_train_batch_end=lambda batch, logs: host.step_ended())
    model.fit(x, x, size, shuffle=False, verbose=0, callbacks=[callback])
    if model.ddp_model is None:
        raise RuntimeError("This release of Keras does not use DDP.")
    host.report()


if __name__ == "__main__":
    folder, batches, *conditions = sys.argv[1:]
    torch.set_num_threads(1)
    if batches == "keras":
        torch.distributed.init_process_group("gloo")
    else:
        join(f"{folder}/{batches}")
    for condition in conditions:
        if batches == "keras":
            measure_keras(Host(condition))
        else:
            measure(Host(condition), batches == "fitted")
