"""The residual network of `keras_script.py` under DDP, for `torchrun`: `torch_script.py STEPS_BETWEEN_SAVES`."""

from __future__ import annotations

import os
import sys
import time

import torch
from torch import distributed, nn

DEPTH, WIDTH, BATCH_SIZE, NUM_STEPS = 12, 128, 48, 400


class _Block(nn.Sequential):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x + super().forward(x)


def main() -> None:
    """Resumes from the last save, and prints each step."""
    rank, size, interval = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"]), int(sys.argv[1])
    torch.set_num_threads(1)
    # The store of `torchrun` outlives a restart, and still has the addresses of the earlier attempt.
    store = distributed.TCPStore(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]), is_master=False)
    store = distributed.PrefixStore(os.environ["TORCHELASTIC_RESTART_COUNT"], store)
    distributed.init_process_group("gloo", store=store, rank=rank, world_size=size)
    blocks = (
        _Block(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, WIDTH), nn.ReLU(), nn.Dropout(0.1)) for _ in range(DEPTH)
    )
    model = nn.parallel.DistributedDataParallel(nn.Sequential(*blocks))
    optimizer, x, done = torch.optim.Adam(model.parameters()), torch.rand(BATCH_SIZE // size, WIDTH), 0
    if os.path.exists("saved.pt"):
        done, weights, slots = torch.load("saved.pt", weights_only=True)
        model.load_state_dict(weights)
        optimizer.load_state_dict(slots)
    for step in range(done + 1, NUM_STEPS + 1):
        optimizer.zero_grad()
        (model(x) - x).square().mean().backward()
        optimizer.step()
        time.sleep(0.1)
        if rank == 0:
            print("STEP", step, flush=True)
            if step % interval == 0:
                torch.save((step, model.state_dict(), optimizer.state_dict()), "saved.pt")


if __name__ == "__main__":
    main()
