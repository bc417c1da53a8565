"""The ranking model in TorchRec, with its default sharding plan and Adagrad fused into the backward pass."""

from __future__ import annotations

import torch
import torchrec
from torch import nn
from torch.distributed.optim import _apply_optimizer_in_backward

from benchmarks.scaling.workloads import NUM_TABLES, TABLE_WIDTH

_NAMES = [f"C{index}" for index in range(NUM_TABLES)]


class _Ranking(nn.Module):
    def __init__(self, table_rows: int, top: nn.Module):
        super().__init__()
        configs = [
            torchrec.EmbeddingBagConfig(table_rows, TABLE_WIDTH, name, feature_names=[name])
            for name in _NAMES
        ]
        self.tables, self.top = torchrec.EmbeddingBagCollection(configs, device=torch.device("meta")), top

    def forward(self, ids: torch.Tensor, dense: torch.Tensor) -> torch.Tensor:
        lengths = torch.ones(ids.numel(), dtype=torch.int32)
        features = torchrec.KeyedJaggedTensor(_NAMES, ids.T.reshape(-1), lengths=lengths)
        return self.top(torch.cat([self.tables(features).values(), dense], 1))


def sharded(table_rows: int, top: nn.Module, learning_rate: float) -> nn.Module:
    """Returns the distributed model. The caller's optimizer updates only `top`."""
    model = _Ranking(table_rows, top)
    _apply_optimizer_in_backward(torch.optim.Adagrad, model.tables.parameters(), {"lr": learning_rate})
    return torchrec.distributed.DistributedModelParallel(model, device=torch.device("cpu"))
