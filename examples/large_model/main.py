"""A language model: `tfdist-ext run --workers 2 -- python -m examples.large_model.main --tensor 2`."""

import argparse
import math
import os
import tempfile

import tfdist_ext
from examples.large_model import train

DIRECTORY = os.path.join(tempfile.gettempdir(), f"large_model-{os.getuid()}")


def main() -> None:
    """Parses the flags."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--shard-optimizer", action="store_true", help="shard the optimizer's state")
    parser.add_argument("--tensor", type=int, default=1, help="workers over which each layer is split")
    parser.add_argument("--pipeline", type=int, default=1, help="pipeline stages")
    parser.add_argument("--width", type=int, default=64, help="size of the hidden vectors")
    parser.add_argument("--blocks", type=int, default=2, help="transformer layers")
    parser.add_argument("--epochs", type=int, default=3, help="passes over the text")
    parser.add_argument("--directory", default=DIRECTORY, help="where to save and resume (%(default)s)")
    parser.add_argument(
        "--estimate", type=int, metavar="WORKERS", help="only estimate memory for so many workers"
    )
    flags = parser.parse_args()
    if flags.estimate is not None:
        train.print_estimate(flags.width, flags.blocks, flags.estimate)
        return
    layout = tfdist_ext.Layout(tensor=flags.tensor, pipeline=flags.pipeline)
    loss = train.train(
        layout, flags.shard_optimizer, flags.width, flags.blocks, flags.epochs, flags.directory
    )
    print(f"test bits per byte {loss / math.log(2):.4f}")


if __name__ == "__main__":
    main()
