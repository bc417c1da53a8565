"""Trains the models of `keras_script` with DDP over Gloo, in two processes of one thread, without a metric."""

import json
import os
import statistics
import sys
import tempfile
import time

import torch
from torch import nn


def train(rank: int, folder: str, name: str, batch_size: int, num_steps: int) -> None:
    """Runs one process. The first prints the seconds of its steps as JSON."""
    torch.set_num_threads(1)
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    torch.distributed.init_process_group("gloo", f"file://{folder}/store", rank=rank, world_size=2)
    if name == "mlp":
        layers = [nn.Flatten(), nn.Linear(784, 128), nn.ReLU(), nn.Dropout(0.2), nn.Linear(128, 10)]
    else:
        layers = [
            nn.Conv2d(1, 32, 3),
            nn.ReLU(),
            nn.MaxPool2d(2),
            nn.Conv2d(32, 64, 3),
            nn.ReLU(),
            nn.MaxPool2d(2),
        ]
        layers += [nn.Flatten(), nn.Dropout(0.5), nn.Linear(1600, 10)]
    model = nn.parallel.DistributedDataParallel(nn.Sequential(*layers))
    optimizer, count, times = torch.optim.Adam(model.parameters()), batch_size * num_steps, []
    x, y = torch.rand(count, 1, 28, 28), torch.randint(10, (count,))
    for _ in range(2 * num_steps):
        began, rows = time.perf_counter(), torch.randint(count, (batch_size // 2,))
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x[rows]), y[rows]).backward()
        optimizer.step()
        times.append(time.perf_counter() - began)
    if not rank:
        print(json.dumps({"first step": times[0], "step": statistics.median(times[1:])}))
    torch.distributed.destroy_process_group()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as store:
        torch.multiprocessing.spawn(train, (store, sys.argv[1], *map(int, sys.argv[2:])), 2)
