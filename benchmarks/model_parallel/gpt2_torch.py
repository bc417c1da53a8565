"""One process of a PyTorch run: `python -m benchmarks.model_parallel.gpt2_torch METHOD BATCH_SIZE`.

The model has the sizes of GPT-2. Its weights are constants, so that they need no loading and agree in all runs.
"""

from __future__ import annotations

import json
import os
import sys

import torch
from torch import distributed, nn
from torch.distributed.fsdp import fully_shard

from benchmarks.model_parallel.turns import Turns

VOCABULARY, WIDTH, LENGTH = 50_257, 768, 128


class Gpt2(nn.Module):
    """A causal transformer with tied embeddings."""

    def __init__(self) -> None:
        super().__init__()
        self.tokens, self.positions = nn.Embedding(VOCABULARY, WIDTH), nn.Embedding(1024, WIDTH)
        self.blocks = nn.ModuleList(
            nn.TransformerEncoderLayer(WIDTH, 12, 4 * WIDTH, 0.0, "gelu", batch_first=True, norm_first=True)
            for _ in range(12)
        )
        self.norm = nn.LayerNorm(WIDTH)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        """Returns the logits."""
        x = self.tokens(tokens) + self.positions(torch.arange(LENGTH))
        mask = nn.Transformer.generate_square_subsequent_mask(LENGTH)
        for block in self.blocks:
            x = block(x, mask, is_causal=True)
        return self.norm(x) @ self.tokens.weight.T


def main(method: str, batch_size: int) -> None:
    """Trains until the benchmark ends this process."""
    config = json.loads(os.environ["TF_CONFIG"])
    rank, addresses = config["task"]["index"], config["cluster"]["worker"]
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    distributed.init_process_group("gloo", f"tcp://{addresses[0]}", world_size=len(addresses), rank=rank)
    torch.set_num_threads(1)
    turns = Turns()
    with torch.device("meta"):
        model = Gpt2()
    for module in (*model.blocks, model) if method == "shard_weights" else ():
        fully_shard(module)
    model.to_empty(device="cpu")
    for weight in model.parameters():
        nn.init.constant_(weight, 0.01)
    model = nn.parallel.DistributedDataParallel(model) if method == "data" else model
    optimizer = torch.optim.AdamW(model.parameters(), 5e-5)
    tokens = torch.randint(VOCABULARY, (batch_size, LENGTH + 1), generator=torch.manual_seed(0))
    tokens = tokens[rank :: len(addresses)]
    while True:
        loss = nn.functional.cross_entropy(model(tokens[:, :-1]).flatten(0, 1), tokens[:, 1:].flatten())
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        distributed.all_reduce(loss := loss.detach() / len(addresses))
        turns.report({"loss": float(loss)})


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
