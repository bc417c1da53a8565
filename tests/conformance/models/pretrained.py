"""The life of small keras-hub models, from a preset to a new one, on one device or divided over workers."""

import contextlib
import os

import keras
import keras_hub
import numpy as np
import tensorflow as tf

import tfdist_ext
from tests.support.one_device import in_written_order
from tests.synchronous.mirrored import oracle
from tests.synchronous.model_parallel import fully_sharded, programs
from tfdist_ext.checkpoint import EverySteps, LatestN, TrainingCheckpointManager, TrainingState

hub = keras_hub.models
VOCABULARY, LENGTH = 37, 7
SIZE = {"num_layers": 2, "hidden_dim": 8, "intermediate_dim": 14, "dropout": 0.0}
TOKENS = np.random.default_rng(0).integers(1, VOCABULARY, (13, LENGTH + 1), "int32")
TOKENS[::3, -3:] = 0
TEXT = {"token_ids": TOKENS[:, :-1], "padding_mask": TOKENS[:, :-1] > 0}
PROMPT = {"token_ids": TOKENS[1:3, :-1], "padding_mask": np.tile(np.arange(LENGTH) < 3, (2, 1))}
CAUSAL, LABELS = (TEXT, TOKENS[:, 1:], TOKENS[:, 1:] > 0), TOKENS[:, 0] % 3


def resnet():
    return hub.ResNetBackbone([64], [3], [64, 8], [1, 1], [1, 2], "basic_block", image_shape=(8, 8, 3))


# By name: the backbone, the task around it, and the examples.
MODELS = {
    "gpt2": (
        lambda: hub.GPT2Backbone(VOCABULARY, num_heads=2, max_sequence_length=9, **SIZE),
        hub.GPT2CausalLM,
        CAUSAL,
    ),
    "llama": (
        lambda: hub.LlamaBackbone(VOCABULARY, num_query_heads=2, num_key_value_heads=1, **SIZE),
        hub.LlamaCausalLM,
        CAUSAL,
    ),
    "bert": (
        lambda: hub.BertBackbone(VOCABULARY, num_heads=2, max_sequence_length=9, **SIZE),
        lambda backbone: hub.BertTextClassifier(backbone, 3, dropout=0.0),
        (TEXT | {"segment_ids": np.zeros_like(TEXT["token_ids"])}, LABELS),
    ),
    "resnet": (
        resnet,
        lambda backbone: hub.ResNetImageClassifier(backbone, 3),
        (np.random.default_rng(1).normal(size=(13, 8, 8, 3)), LABELS),
    ),
}


def configure(policy):
    keras.backend.clear_session()
    keras.config.set_floatx("float64" if policy == "float64" else "float32")
    keras.config.set_dtype_policy(policy)
    keras.utils.set_random_seed(1)


def save_preset(name, folder, policy="float64"):
    configure(policy)
    MODELS[name][0]().save_to_preset(os.path.join(folder, "pretrained"))


def job(strategy, name, folder, policy="float64", lora=False, step=None, checkpoints="checkpoints"):
    """Loads a preset, trains on batches of 6, 6 and 1 from a step or from the start, and uses the result."""
    _, task, examples = MODELS[name]
    configure(policy)
    with oracle.scope_of(strategy):
        model = task(hub.Backbone.from_preset(os.path.join(folder, "pretrained")))
        for layer in model._flatten_layers():
            layer.synchronized = True  # Of batch normalization.
        if lora:
            model.backbone.enable_lora(2)
        optimizer = keras.optimizers.AdamW(
            **programs.ADAM, global_clipnorm=0.5, gradient_accumulation_steps=2, weight_decay=0.1
        )
        model.compile(optimizer, **{"sampler": "greedy"} if isinstance(model, hub.CausalLM) else {})
    data = oracle.batched(examples, 6)
    state = TrainingState(model, data)
    manager = TrainingCheckpointManager(
        state, os.path.join(folder, checkpoints), save=EverySteps(1), keep=LatestN(20)
    )
    manager.restore_or_initialize(step)
    result = {"first": state.step, "held": fully_sharded.fraction_held(model.weights)}
    with in_written_order() if strategy is None else contextlib.nullcontext():
        model.fit(state.dataset, epochs=2, verbose=0, shuffle=False, callbacks=[manager.keras_callback()])
    result["values"] = [*model.get_weights(), *(v.numpy() for v in model.optimizer.variables)]
    result["values"] += [*model.evaluate(data, verbose=0), model.predict(data, verbose=0)]
    if isinstance(model, hub.CausalLM):
        result["generated"] = model.generate(PROMPT, stop_token_ids=None)["token_ids"].tolist()
    model.backbone.save_to_preset(os.path.join(folder, f"{checkpoints} tuned"))
    return result


def on_workers(shard_weights=True, **options):
    return job(programs.strategy_of(shard_weights=shard_weights), **options)


def staged(num_stages=1):
    """Trains the layers of a model in a pipeline, and returns what the model itself then generates."""
    strategy = programs.strategy_of(pipeline=num_stages) if num_stages > 1 else None
    configure("float64")
    with oracle.scope_of(strategy):
        model = hub.GPT2CausalLM(backbone := MODELS["gpt2"][0]())
        model.compile(sampler="greedy")
        blocks = [backbone.token_embedding, *backbone.transformer_layers, keras.layers.Dense(VOCABULARY)]
        pipeline = tfdist_ext.PipelineModel(
            [keras.Input((LENGTH,), dtype="int32"), *blocks], num_micro_batches=2
        )
        pipeline.compile(
            keras.optimizers.SGD(0.5), keras.losses.SparseCategoricalCrossentropy(from_logits=True)
        )
    pipeline.fit(oracle.batched((TOKENS[:, :-1], TOKENS[:, 1:]), 6), verbose=0, shuffle=False)
    return model.generate(PROMPT, stop_token_ids=None)["token_ids"], tf.function(model)(PROMPT).numpy()
