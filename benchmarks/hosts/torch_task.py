"""One worker that trains the sleeping model with DDP: `python -m benchmarks.hosts.torch_task FOLDER BUCKET_MB`."""

from __future__ import annotations

import sys
import time
from typing import Any

import torch
from torch import nn

from benchmarks.hosts.model import BACKWARD_SECONDS, DEPTH, FORWARD_SECONDS, ROWS, WIDTH
from benchmarks.scaling.torch_task import join
from benchmarks.scaling.workloads import Pacer


class _Wait(torch.autograd.Function):
    @staticmethod
    def forward(_: Any, x: torch.Tensor) -> torch.Tensor:
        time.sleep(FORWARD_SECONDS)
        return x.clone()

    @staticmethod
    def backward(_: Any, gradient: torch.Tensor) -> torch.Tensor:
        time.sleep(BACKWARD_SECONDS)
        return gradient.clone()


class _Block(nn.Linear):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return _Wait.apply(super().forward(x))


def main(folder: str, bucket_megabytes: str) -> None:
    """Trains until the benchmark ends this process. A bucket size of 0 selects the default."""
    torch.set_num_threads(1)
    model: nn.Module = nn.Sequential(*(_Block(WIDTH, WIDTH) for _ in range(DEPTH)))
    if join(f"{folder}/ddp {bucket_megabytes}")[1] > 1:
        model = nn.parallel.DistributedDataParallel(model, bucket_cap_mb=float(bucket_megabytes) or None)
    optimizer, x, pacer = torch.optim.SGD(model.parameters(), 0.01), torch.rand(ROWS, WIDTH), Pacer()
    while True:
        optimizer.zero_grad()
        nn.functional.mse_loss(model(x), x).backward()
        optimizer.step()
        pacer.step_ended()


if __name__ == "__main__":
    main(*sys.argv[1:])
