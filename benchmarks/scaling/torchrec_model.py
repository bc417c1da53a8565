"""The ranking model in TorchRec, with its default sharding plan and Adagrad fused into the backward pass."""

from __future__ import annotations

from collections.abc import Sequence

import torch
import torchrec
from torch import nn
from torch.distributed.optim import _apply_optimizer_in_backward

from benchmarks.scaling.workloads import TABLE_WIDTH, Feature


class _Ranking(nn.Module):
    def __init__(self, features: Sequence[Feature], top: nn.Module):
        super().__init__()
        self._features, self._names = features, [f"C{index}" for index in range(len(features))]
        configs = [
            torchrec.EmbeddingBagConfig(feature.rows, TABLE_WIDTH, name, feature_names=[name])
            for feature, name in zip(features, self._names, strict=True)
        ]
        self.tables, self.top = torchrec.EmbeddingBagCollection(configs, device=torch.device("meta")), top
        self._lengths = torch.tensor([feature.length for feature in features], dtype=torch.int32)

    def forward(self, ids: torch.Tensor, dense: torch.Tensor) -> torch.Tensor:
        if ids.shape[1] == len(self._names):
            values = ids.T.reshape(-1)
        else:
            values = torch.cat([ids[:, feature.columns].reshape(-1) for feature in self._features])
        lengths = self._lengths[:, None].expand(-1, len(ids)).reshape(-1)
        features = torchrec.KeyedJaggedTensor(self._names, values, lengths=lengths)
        return self.top(torch.cat([self.tables(features).values(), dense], 1))


def sharded(features: Sequence[Feature], top: nn.Module, learning_rate: float) -> nn.Module:
    """Returns the distributed model. The caller's optimizer updates only `top`."""
    model = _Ranking(features, top)
    _apply_optimizer_in_backward(torch.optim.Adagrad, model.tables.parameters(), {"lr": learning_rate})
    return torchrec.distributed.DistributedModelParallel(model, device=torch.device("cpu"))
