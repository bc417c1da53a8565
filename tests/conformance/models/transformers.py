"""Language, vision and recommendation models built from keras-hub."""

import keras
import keras_hub
import numpy as np
from keras import layers, ops

from tests.conformance.models.optimizers import adam

SIZE = {"num_layers": 1, "hidden_dim": 16, "intermediate_dim": 32}


def causal_lm(inputs, task, backbone, length):
    model = task(backbone, preprocessor=None)
    model.compile(optimizer=adam(0.02, global_clipnorm=1.0))
    tokens = inputs.tokens(backbone.vocabulary_size, length + 1)
    features = {"token_ids": tokens[:, :-1], "padding_mask": tokens[:, :-1] > 0}
    return model, (features, tokens[:, 1:], tokens[:, 1:] > 0)


def gpt2(inputs):
    backbone = keras_hub.models.GPT2Backbone(50_257, num_heads=2, dropout=0.1, **SIZE)
    return causal_lm(inputs, keras_hub.models.GPT2CausalLM, backbone, 32)


def llama(inputs):
    backbone = keras_hub.models.LlamaBackbone(32_000, num_query_heads=4, num_key_value_heads=2, **SIZE)
    return causal_lm(inputs, keras_hub.models.LlamaCausalLM, backbone, 12)


def gemma_lora(inputs):
    backbone = keras_hub.models.GemmaBackbone(
        8000, num_query_heads=2, num_key_value_heads=1, head_dim=8, **SIZE
    )
    backbone.enable_lora(rank=2)
    return causal_lm(inputs, keras_hub.models.GemmaCausalLM, backbone, 24)


def bert(inputs):
    tokens = inputs.tokens(30_522, 128)
    features = {"token_ids": tokens, "segment_ids": np.zeros_like(tokens), "padding_mask": tokens > 0}
    return keras_hub.models.BertBackbone(30_522, num_heads=2, dropout=0.1, **SIZE), features


def bert_classifier(inputs):
    backbone, features = bert(inputs)
    model = keras_hub.models.BertTextClassifier(backbone, 4, preprocessor=None, dropout=0.1)
    model.compile(optimizer=adam())
    return model, (features, inputs.labels(4))


def masked_lm(inputs):
    backbone, features = bert(inputs)
    model = keras_hub.models.BertMaskedLM(backbone, preprocessor=None)
    model.compile(optimizer=adam())
    positions = np.cumsum(1 + inputs.labels(12, 8), axis=1, dtype="int32") - 1
    targets = np.take_along_axis(features["token_ids"], positions, axis=1)
    np.put_along_axis(features["token_ids"], positions, 103 * (targets > 0), axis=1)
    return model, ({**features, "mask_positions": positions}, targets, (targets > 0).astype("float32"))


def vit(inputs):
    backbone = keras_hub.models.ViTBackbone(
        (32, 32, 3), 8, num_layers=1, num_heads=2, hidden_dim=16, mlp_dim=32
    )
    model = keras_hub.models.ViTImageClassifier(backbone, 100, preprocessor=None)
    model.compile(optimizer=adam(weight_decay=0.05))
    return model, (inputs.uniform(32, 32, 3), inputs.labels(100))


def loss_per_token(labels, logits):
    mask = ops.cast(labels != 0, "float32")
    return ops.sum(ops.sparse_categorical_crossentropy(labels, logits, from_logits=True) * mask) / ops.sum(
        mask
    )


def accuracy_per_token(labels, logits):
    mask = ops.cast(labels != 0, "float32")
    hits = ops.cast(ops.argmax(logits, axis=-1) == ops.cast(labels, "int32"), "float32")
    return ops.sum(hits * mask) / ops.sum(mask)


def translation(inputs):
    source, target = (keras.Input((None,), dtype="int32") for _ in range(2))
    embed = keras_hub.layers.TokenAndPositionEmbedding(2000, 200, 16)
    memory = keras_hub.layers.TransformerEncoder(32, 2)(embed(source), padding_mask=ops.not_equal(source, 0))
    decoder = keras_hub.layers.TransformerDecoder(32, 2)
    decoded = decoder(embed(target), memory, encoder_padding_mask=ops.not_equal(source, 0))
    model = keras.Model((source, target), layers.Dense(2000)(decoded))
    model.compile(adam(), loss_per_token, metrics=[accuracy_per_token])
    tokens = inputs.tokens(2000, 201)
    return model, ((inputs.tokens(2000, 60), tokens[:, :-1]), tokens[:, 1:])


class SASRec(keras.Model):
    def __init__(self, num_items):
        super().__init__()
        self.items = layers.Embedding(num_items, 16, embeddings_regularizer=keras.regularizers.L2(1e-4))
        self.positions = keras_hub.layers.PositionEmbedding(50)
        self.block = keras_hub.layers.TransformerDecoder(32, 1, activation="gelu", normalize_first=True)
        self.crossentropy = keras.losses.BinaryCrossentropy(from_logits=True, reduction=None)

    def call(self, history):
        embedded = self.items(history)
        return self.block(embedded + self.positions(embedded), decoder_padding_mask=history > 0)

    def compute_loss(self, x, y, y_pred, sample_weight=None, training=True):
        total = 0.0
        for name, labels_like in (("positive", ops.ones_like), ("negative", ops.zeros_like)):
            logits = ops.sum(y_pred * self.items(y[name]), axis=-1, keepdims=True)
            total += ops.sum(self.crossentropy(labels_like(logits), logits, sample_weight))
        return ops.divide_no_nan(total, ops.sum(sample_weight)) + ops.sum(self.losses)


def sasrec(inputs):
    model, items = SASRec(3953), inputs.tokens(3953, 51)
    model.compile(adam())
    targets = {"positive": items[:, 1:], "negative": inputs.labels(3953, 50)}
    return model, (items[:, :-1], targets, (items[:, 1:] > 0).astype("float32"))
