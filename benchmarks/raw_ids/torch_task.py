"""The same model in TorchRec, with fixed tables and with managed collisions that evict by age."""

from __future__ import annotations

import sys
import tempfile
import time
from collections.abc import Callable

import numpy as np
import torch
import torchrec
from torch import nn
from torch.distributed.optim import _apply_optimizer_in_backward
from torchrec.modules import mc_modules

from benchmarks.raw_ids import workload
from benchmarks.scaling.workloads import NUM_DENSE, NUM_TABLES, TABLE_WIDTH

_NAMES, _CPU = [f"C{index}" for index in range(NUM_TABLES)], torch.device("cpu")


class _Ranking(nn.Module):
    def __init__(self, is_dynamic: bool, num_tables: int, rows: int):
        super().__init__()
        features = [_NAMES] if num_tables == 1 else [[name] for name in _NAMES]
        configs = [
            torchrec.EmbeddingBagConfig(rows, TABLE_WIDTH, some[0], feature_names=some) for some in features
        ]
        self.tables = torchrec.EmbeddingBagCollection(configs, device=torch.device("meta"))
        _apply_optimizer_in_backward(torch.optim.Adagrad, self.tables.parameters(), {"lr": 0.05})
        self.collisions = nn.Identity()
        if is_dynamic:
            # IDs are admitted in every step, as by `DynamicEmbedding`. A longer interval delays them, and is faster.
            modules = {
                config.name: mc_modules.MCHManagedCollisionModule(
                    rows, _CPU, mc_modules.LRU_EvictionPolicy(), eviction_interval=1
                )
                for config in configs
            }
            # TorchRec's planner has no sharding for managed collisions on CPUs, so they map the IDs beforehand.
            self.collisions = mc_modules.ManagedCollisionCollection(modules, configs)
        width = NUM_TABLES * TABLE_WIDTH + NUM_DENSE
        self.top = nn.Sequential(
            nn.Linear(width, 512), nn.ReLU(), nn.Linear(512, 256), nn.ReLU(), nn.Linear(256, 1)
        )

    def forward(self, ids: torch.Tensor, dense: torch.Tensor) -> torch.Tensor:
        lengths = torch.ones(ids.numel(), dtype=torch.int32)
        found = self.tables(
            self.collisions(torchrec.KeyedJaggedTensor(_NAMES, ids.T.reshape(-1), lengths=lengths))
        )
        return self.top(torch.cat([found.values(), dense], 1))


def _contestant(is_dynamic: bool, num_tables: int, rows: int) -> Callable[[int], float]:
    model = torchrec.distributed.DistributedModelParallel(_Ranking(is_dynamic, num_tables, rows), device=_CPU)
    optimizer, loss = torch.optim.Adagrad(model.module.top.parameters(), 0.05), nn.BCEWithLogitsLoss()

    def fit(batch_size: int, raw: np.ndarray, *others: np.ndarray) -> list[float]:
        columns, times = (
            (torch.tensor(x).split(batch_size) for x in (raw if is_dynamic else raw % rows, *others)),
            [],
        )
        for ids, dense, labels in zip(*columns, strict=True):
            optimizer.zero_grad()
            loss(model(ids, dense), labels).backward()
            optimizer.step()
            times.append(time.perf_counter())
        return times

    def run(seed: int) -> float:
        size = workload.BATCH_SIZE * (workload.WARMUP_STEPS + workload.STEPS)
        return workload.seconds_per_step(fit(workload.BATCH_SIZE, *workload.examples(size, num_tables, seed)))

    if is_dynamic:
        fit(4096, *workload.filling(num_tables, rows))
    run(0)
    return run


def main() -> None:
    """Prints the step times."""
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # As TensorFlow does.
    with tempfile.TemporaryDirectory() as folder:
        torch.distributed.init_process_group("gloo", f"file://{folder}/group", rank=0, world_size=1)
        workload.take_turns(_contestant, sys.argv[1:], is_chief=True)


if __name__ == "__main__":
    main()
