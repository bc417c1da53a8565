"""One process of a PyTorch contestant: `python -m benchmarks.scaling.torch_task WORKLOAD KIND FOLDER`."""

from __future__ import annotations

import itertools
import json
import os
import sys
from collections.abc import Sequence

import torch
from torch import nn

from benchmarks.scaling.workloads import NUM_DENSE, TABLE_WIDTH, WORKLOADS, Feature, Pacer, clicks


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


def _top(features: Sequence[Feature]) -> nn.Module:
    width = len(features) * TABLE_WIDTH + NUM_DENSE
    return nn.Sequential(nn.Linear(width, 512), nn.ReLU(), nn.Linear(512, 256), nn.ReLU(), nn.Linear(256, 1))


class Ranking(nn.Module):
    """Embedding tables with sparse gradients, followed by an MLP."""

    def __init__(self, features: Sequence[Feature]):
        super().__init__()
        self.tables = nn.ModuleList(nn.Embedding(one.rows, TABLE_WIDTH, sparse=True) for one in features)
        self.features, self.top = features, _top(features)

    def forward(self, ids: torch.Tensor, dense: torch.Tensor) -> torch.Tensor:
        """Returns the logits."""
        found = (table(ids[:, one.columns]) for table, one in zip(self.tables, self.features, strict=True))
        return self.top(torch.cat([*(rows.sum(1) if rows.dim() > 2 else rows for rows in found), dense], 1))


def join(path: str) -> tuple[int, int]:
    """Forms a Gloo group of the workers in TF_CONFIG, if it is set, and returns the rank and the size."""
    if "TF_CONFIG" not in os.environ:
        return 0, 1
    config = json.loads(os.environ["TF_CONFIG"])
    rank, size = config["task"]["index"], len(config["cluster"]["worker"])
    os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")
    torch.distributed.init_process_group("gloo", f"file://{path}", rank=rank, world_size=size)
    return rank, size


def main(name: str, kind: str, folder: str) -> None:
    """Trains with PyTorch's default Adam, or Adagrad for ranking, until the benchmark ends this process."""
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # As TensorFlow does.
    workload, (rank, size) = WORKLOADS[name], join(f"{folder}/{kind}")
    if workload.table_rows:
        model = (_top if kind == "torchrec" else Ranking)(workload.features)
        columns = list(map(torch.tensor, clicks(workload.features)))
        optimizer, loss = torch.optim.Adagrad(model.parameters(), 0.05), nn.BCEWithLogitsLoss()
    else:
        model, features = _job(name)
        columns = [features, torch.randint(10, (len(features),))]
        optimizer, loss = torch.optim.Adam(model.parameters()), nn.CrossEntropyLoss()
    if kind == "ddp":
        model = nn.parallel.DistributedDataParallel(model)
    elif kind == "torchrec":
        from benchmarks.scaling import torchrec_model

        model = torchrec_model.sharded(workload.features, model, 0.05)
    batches, pacer = (
        list(zip(*(column.split(workload.batch_size) for column in columns), strict=True)),
        Pacer(),
    )
    for *x, y in itertools.cycle(batches[rank::size]):
        optimizer.zero_grad()
        loss(model(*x), y).backward()
        optimizer.step()
        pacer.step_ended()


if __name__ == "__main__":
    main(*sys.argv[1:])
