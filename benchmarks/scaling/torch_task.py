"""One process of a PyTorch contestant: `python -m benchmarks.scaling.torch_task WORKLOAD KIND FOLDER`."""

from __future__ import annotations

import itertools
import json
import os
import sys

import torch
from torch import nn

from benchmarks.scaling.workloads import WORKLOADS, Pacer


def _job(name: str) -> tuple[nn.Module, torch.Tensor]:
    stack: list[nn.Module] = []
    if name == "mlp":
        for _ in range(8):
            stack += [nn.Linear(1024, 1024), nn.ReLU()]
        return nn.Sequential(*stack, nn.Linear(1024, 10)), torch.rand(1024, 1024)
    if name == "conv":
        for inputs, outputs, stride in ((3, 32, 1), (32, 64, 2), (64, 128, 2), (128, 256, 2), (256, 256, 1)):
            stack += [nn.Conv2d(inputs, outputs, 3, stride, 1), nn.BatchNorm2d(outputs), nn.ReLU()]
        stack.append(nn.AdaptiveAvgPool2d(1))
        features = torch.rand(512, 3, 32, 32)
    else:
        blocks = [nn.TransformerEncoderLayer(256, 4, 1024, 0.0, batch_first=True) for _ in range(4)]
        stack += [nn.Embedding(8000, 256), *blocks, nn.AdaptiveAvgPool2d((1, 256))]
        features = torch.randint(8000, (512, 64))
    return nn.Sequential(*stack, nn.Flatten(), nn.Linear(256, 10)), features


def main(name: str, kind: str, folder: str) -> None:
    """Trains with PyTorch's default Adam until the benchmark ends this process."""
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # As TensorFlow does.
    model, features = _job(name)
    if kind == "ddp":
        rank = json.loads(os.environ["TF_CONFIG"])["task"]["index"]
        os.environ["GLOO_SOCKET_IFNAME"] = "lo"
        torch.distributed.init_process_group("gloo", f"file://{folder}/store", rank=rank, world_size=2)
        model = nn.parallel.DistributedDataParallel(model)
    optimizer, size = torch.optim.Adam(model.parameters()), WORKLOADS[name].batch_size
    labels, pacer = torch.randint(10, (len(features),)), Pacer()
    for x, y in itertools.cycle(zip(features.split(size), labels.split(size), strict=True)):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()
        pacer.step_ended()


if __name__ == "__main__":
    main(*sys.argv[1:])
