"""Retrieval, ranking and sequential recommendation with keras-rs."""

import keras
import keras_rs
import numpy as np
from keras import layers, ops

from tests.conformance.models.optimizers import adam

USERS, ITEMS, WIDTH = 6041, 3953, 16


def string_tower(prefix, count):
    lookup = layers.StringLookup(vocabulary=[f"{prefix}{index}" for index in range(count)])
    return keras.Sequential([keras.Input((), dtype="string"), lookup, layers.Embedding(count + 1, WIDTH)])


class TwoTower(keras.Model):
    def __init__(self, queries, candidates, reduction="sum_over_batch_size"):
        super().__init__()
        self.queries, self.candidates = queries, candidates
        self.crossentropy = keras.losses.CategoricalCrossentropy(from_logits=True, reduction=reduction)

    def call(self, inputs):
        return self.queries(inputs)

    def compute_loss(self, x, y, y_pred, sample_weight=None, training=True):
        scores = ops.matmul(y_pred, ops.transpose(self.candidates(y)))
        return self.crossentropy(ops.eye(*ops.shape(scores)), scores, sample_weight)


def two_tower(inputs):
    model = TwoTower(layers.Embedding(USERS, WIDTH), layers.Embedding(ITEMS, WIDTH), reduction="sum")
    model.compile(keras.optimizers.Adagrad(0.1))
    return model, (inputs.ids(USERS), inputs.ids(ITEMS), inputs.uniform())


class HardNegatives(TwoTower):
    def __init__(self):
        super().__init__(layers.Embedding(USERS, WIDTH), layers.Embedding(ITEMS, WIDTH))
        self.correct = keras_rs.layers.SamplingProbabilityCorrection()
        self.remove_hits = keras_rs.layers.RemoveAccidentalHits()
        self.mine = keras_rs.layers.HardNegativeMining(5)

    def compute_loss(self, x, y, y_pred, sample_weight=None, training=True):
        scores = ops.einsum("qd,cd->qc", y_pred, self.candidates(y["item"])) / 0.2
        labels = ops.eye(ops.shape(scores)[0])
        scores = self.remove_hits(self.correct(scores, y["probability"]), labels, y["item"])
        scores, labels = self.mine(scores, labels)
        return self.crossentropy(labels, scores)


def hard_negatives(inputs):
    model, items = HardNegatives(), inputs.ids(ITEMS)
    model.compile(keras.optimizers.Adagrad(0.1))
    return model, (inputs.ids(USERS), {"item": items, "probability": (0.1 / items).astype("float32")})


class MultiTask(keras.Model):
    def __init__(self):
        super().__init__()
        self.users, self.items = string_tower("user", USERS), string_tower("item", ITEMS)
        self.head = keras.Sequential([layers.Dense(16, "relu", kernel_regularizer="l2"), layers.Dense(1)])
        self.rmse = keras.metrics.RootMeanSquaredError()

    def call(self, inputs):
        user, item = self.users(inputs["user"]), self.items(inputs["item"])
        return {"user": user, "item": item, "rating": self.head(ops.concatenate([user, item], axis=1))}

    def compute_loss(self, x, y, y_pred, sample_weight=None, training=True):
        scores = y_pred["user"] @ ops.transpose(y_pred["item"])
        retrieval = ops.sparse_categorical_crossentropy(ops.arange(ops.shape(y)[0]), scores, from_logits=True)
        self.rmse.update_state(y, y_pred["rating"])
        return ops.mean(retrieval) + ops.mean(ops.square(y - y_pred["rating"])) + sum(self.losses)


def multi_task(inputs):
    model = MultiTask()
    model.compile(keras.optimizers.Adagrad(0.1))
    features = {name: [f"{name}{index}" for index in inputs.ids(8000)] for name in ("user", "item")}
    return model, (features, inputs.uniform(1))


def click_model(inputs, interact):
    sizes = {"user": USERS, "item": ITEMS, "site": 100_000}
    features = {name: keras.Input((), dtype="int32", name=name) for name in sizes}
    vectors = [layers.Embedding(size, WIDTH)(features[name]) for name, size in sizes.items()]
    features["counts"] = keras.Input((13,), name="counts")
    vectors.append(layers.Dense(WIDTH, "relu")(ops.log1p(features["counts"])))
    model = keras.Model(features, layers.Dense(1, "sigmoid")(layers.Dense(16, "relu")(interact(vectors))))
    model.compile(
        keras.optimizers.Adagrad(0.1), "binary_crossentropy", metrics=[keras.metrics.AUC(name="auc")]
    )
    data = {name: inputs.ids(size) for name, size in sizes.items()}
    return model, ({**data, "counts": 9 * inputs.uniform(13)}, inputs.labels(2, 1))


def dcn(inputs):
    def cross(vectors):
        base = layers.Concatenate()(vectors)
        crossed = keras_rs.layers.FeatureCross(kernel_regularizer="l2")(base)
        return keras_rs.layers.FeatureCross(projection_dim=4, diag_scale=0.1)(base, crossed)

    return click_model(inputs, cross)


def dlrm(inputs):
    return click_model(
        inputs, lambda v: ops.concatenate([v[-1], keras_rs.layers.DotInteraction()(v)], axis=1)
    )


class ListRanker(keras.Model):
    def __init__(self):
        super().__init__()
        self.users, self.items = layers.Embedding(USERS, WIDTH), layers.Embedding(ITEMS, WIDTH)
        self.score = keras.Sequential([layers.Dense(16, "tanh"), layers.Dense(1)])

    def call(self, inputs):
        items = self.items(inputs["items"])
        users = ops.repeat(ops.expand_dims(self.users(inputs["user"]), 1), ops.shape(items)[1], axis=1)
        return ops.squeeze(self.score(ops.concatenate([users, items], axis=-1)), -1)


def ranker(inputs, loss, metrics):
    model = ListRanker()
    model.compile(keras.optimizers.Adagrad(0.1), loss, metrics=metrics)
    # The items of a list are distinct, because the metrics break ties at random. A label of -1 marks padding.
    items = np.cumsum(inputs.ids(ITEMS // 10, 10), axis=1)
    relevance = np.where(inputs.tokens(9, 10), inputs.labels(3, 10), -1).astype("float32")
    return model, ({"user": inputs.ids(USERS), "items": items}, relevance)


def pairwise_ranking(inputs):
    metrics = [keras_rs.metrics.NDCG(k=5, name="ndcg"), keras_rs.metrics.MeanReciprocalRank(name="mrr")]
    return ranker(inputs, keras_rs.losses.PairwiseLogisticLoss(), metrics)


def listwise_ranking(inputs):
    return ranker(inputs, keras_rs.losses.ListMLELoss(), [keras_rs.metrics.MeanAveragePrecision(name="map")])


def gru4rec(inputs):
    history = keras.Sequential([layers.Embedding(ITEMS, WIDTH, mask_zero=True), layers.GRU(WIDTH)])
    model = TwoTower(history, layers.Embedding(ITEMS, WIDTH))
    model.compile(adam(weight_decay=0.01))
    return model, (inputs.tokens(ITEMS, 20), inputs.ids(ITEMS))
