"""Reinforcement learning from stored transitions."""

import keras
import numpy as np
import tensorflow as tf

from tests.conformance.models.representations import Tracked
from tests.conformance.papers.inputs import CLASSES, compiled, frozen_copy, mlp


class PPO(keras.Model):
    def __init__(self):
        super().__init__()
        self.actor, self.critic = mlp(CLASSES), mlp(1)

    def train_step(self, batch):
        advantages = batch["advantage"]
        advantages = (advantages - tf.reduce_mean(advantages)) / (tf.math.reduce_std(advantages) + 1e-8)
        with tf.GradientTape() as tape:
            log_policy = tf.nn.log_softmax(self.actor(batch["state"]))
            log_ratio = tf.gather(log_policy, batch["action"], batch_dims=1) - batch["log_probability"]
            ratio = tf.exp(log_ratio)
            surrogate = tf.minimum(ratio * advantages, tf.clip_by_value(ratio, 0.8, 1.2) * advantages)
            value_loss = tf.reduce_mean(
                tf.square(tf.squeeze(self.critic(batch["state"]), 1) - batch["return"])
            )
            entropy = -tf.reduce_mean(tf.reduce_sum(tf.exp(log_policy) * log_policy, axis=1))
            loss = -tf.reduce_mean(surrogate) + 0.5 * value_loss - 0.01 * entropy
        gradients, norm = tf.clip_by_global_norm(tape.gradient(loss, self.trainable_weights), 0.5)
        self.optimizer.apply(gradients, self.trainable_weights)
        return {"objective": loss, "approximate_kl": -tf.reduce_mean(log_ratio), "gradient_norm": norm}


def ppo(inputs):
    """Proximal policy optimization with normalized advantages and a clipped global norm."""
    model = PPO()
    model.compile(keras.optimizers.Adam(0.01))
    return model, {
        "state": inputs.features(),
        "action": inputs.labels(),
        "log_probability": np.log(0.25 + 0.2 * inputs.uniform()),
        "advantage": inputs.normal(),
        "return": inputs.normal(),
    }


class DQN(Tracked):
    def __init__(self):
        super().__init__()
        self.online = mlp(CLASSES)
        self.target = frozen_copy(self.online)

    def objective(self, batch):
        state, action, reward, next_state, done = batch
        best = tf.argmax(self.online(next_state), axis=1)
        target = reward + 0.9 * (1 - done) * tf.gather(self.target(next_state), best, batch_dims=1)
        values = tf.reduce_sum(self.online(state) * tf.one_hot(action, CLASSES, dtype=state.dtype), axis=1)
        return keras.losses.Huber()(tf.stop_gradient(target), values)

    @tf.function
    def train_step(self, batch):
        logs = super().train_step(batch)
        if self.optimizer.iterations % 2 == 0:
            for target, online in zip(self.target.weights, self.online.weights, strict=True):
                target.assign(online)
        return logs


def dqn(inputs):
    """Double DQN with a periodic copy to the target network, as an AutoGraph `if` in a decorated step."""
    return compiled(DQN()), (
        inputs.features(),
        inputs.labels(),
        inputs.normal(),
        inputs.features(),
        inputs.flags(),
    )
