"""Fine-tunes a pretrained language model on a text file, with its weights divided over the workers.

    tfdist-ext run --workers 2 -- python -m examples.large_model.fine_tune --text LICENSE

The lines after `# tfdist_ext:` are all that differs from plain Keras.
"""

import argparse
import os
import pathlib
import tempfile

import keras
import keras_hub
import numpy as np
import tensorflow as tf

# tfdist_ext:
import tfdist_ext
from tfdist_ext.checkpoint import EverySteps, LatestN, TrainingCheckpointManager, TrainingState

DIRECTORY = os.path.join(tempfile.gettempdir(), f"fine_tune-{os.getuid()}")
BATCH_SIZE, LENGTH = 4, 64


def load_text(
    path: str, tokenizer: keras_hub.tokenizers.Tokenizer
) -> tuple[tf.data.Dataset, tf.data.Dataset]:
    """Returns training and test batches of token sequences, labeled with the token that follows each position."""
    tokens = np.asarray(tokenizer(" ".join(pathlib.Path(path).read_text("utf-8").split())), "int32")
    if len(tokens) <= 2 * LENGTH:
        raise ValueError(f"{path} has {len(tokens)} tokens. Pass a text with more than {2 * LENGTH}.")
    windows = np.lib.stride_tricks.sliding_window_view(tokens, LENGTH + 1)[::LENGTH]
    windows = np.random.default_rng(0).permutation(windows)
    inputs = {"token_ids": windows[:, :-1], "padding_mask": np.ones_like(windows[:, 1:])}
    data, num_test = tf.data.Dataset.from_tensor_slices((inputs, windows[:, 1:])), 1 + len(windows) // 10
    return data.skip(num_test).batch(BATCH_SIZE), data.take(num_test).batch(BATCH_SIZE)


def fine_tune(flags: argparse.Namespace) -> None:
    """Trains from the latest checkpoint, if any, then generates text and saves the model as a preset."""
    keras.utils.set_random_seed(1)
    # tfdist_ext: each worker keeps only its part of each weight that is loaded in the scope.
    strategy = tfdist_ext.MultiWorkerMirroredStrategy(shard_weights=True)
    with strategy.scope():
        model = keras_hub.models.CausalLM.from_preset(flags.preset)
        if flags.lora_rank:
            model.backbone.enable_lora(flags.lora_rank)
        optimizer = keras.optimizers.AdamW(1e-3 if flags.lora_rank else 5e-5, global_clipnorm=1.0)
        model.compile(optimizer, sampler=keras_hub.samplers.TopKSampler(5, seed=1))
    # The text is tokenized once, here, and not in each epoch.
    preprocessor, model.preprocessor = model.preprocessor, None
    training, test = load_text(flags.text, preprocessor.tokenizer)
    # tfdist_ext: each worker saves its shards. An asynchronous save would need memory for a copy of them.
    state = TrainingState(model, training)
    checkpoints = TrainingCheckpointManager(
        state,
        os.path.join(flags.directory, "checkpoints"),
        save=EverySteps(100),
        keep=LatestN(1),
        asynchronous=False,
    )
    checkpoints.restore_or_initialize()
    print(f"test loss at step {state.step}: {model.evaluate(test, verbose=0)[0]:.4f}", flush=True)
    callbacks = [checkpoints.keras_callback()]
    model.fit(state.dataset, epochs=flags.epochs, shuffle=False, verbose=2, callbacks=callbacks)
    print(f"test loss at step {state.step}: {model.evaluate(test, verbose=0)[0]:.4f}", flush=True)
    # These gather the weights one by one, so every worker makes the same calls.
    model.preprocessor = preprocessor
    print("generated:", repr(model.generate(flags.prompt, max_length=flags.max_length)), flush=True)
    model.save_to_preset(os.path.join(flags.directory, "preset"))


def main() -> None:
    """Parses the flags."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--text", required=True, help="a UTF-8 text file")
    parser.add_argument(
        "--preset", default="hf://distilbert/distilgpt2", help="a causal language model of keras-hub"
    )
    parser.add_argument(
        "--lora-rank", type=int, default=0, help="train LoRA weights of this rank instead of all"
    )
    parser.add_argument("--epochs", type=int, default=1, help="passes over the text")
    parser.add_argument("--prompt", default="You may", help="the beginning of the generated text")
    parser.add_argument("--max-length", type=int, default=24, help="tokens of the generated text")
    parser.add_argument("--directory", default=DIRECTORY, help="where to save and resume (%(default)s)")
    fine_tune(parser.parse_args())


if __name__ == "__main__":
    main()
