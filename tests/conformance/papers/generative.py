"""Adversarial networks and autoencoders. Per-example noise is part of the data."""

import math

import keras
import tensorflow as tf
from keras import layers, ops

from tests.conformance.models.representations import Tracked
from tests.conformance.papers.inputs import FEATURES, compiled, mlp

LATENT = 2


class GAN(keras.Model):
    """Alternates the updates of a non-saturating GAN."""

    def __init__(self, discriminator=None):
        super().__init__()
        self.generator, self.discriminator = mlp(FEATURES, inputs=LATENT), discriminator or mlp(1)
        self.d_tracker, self.g_tracker = keras.metrics.Mean(name="d_loss"), keras.metrics.Mean(name="g_loss")

    @property
    def metrics(self):
        return [self.d_tracker, self.g_tracker]

    def compile(self, d_optimizer, g_optimizer):
        super().compile()
        self.d_optimizer, self.g_optimizer = d_optimizer, g_optimizer

    def discriminator_loss(self, batch):
        real, fake = self.discriminator(batch["real"]), self.discriminator(self.generator(batch["latent"]))
        return tf.reduce_mean(tf.nn.softplus(-real)) + tf.reduce_mean(tf.nn.softplus(fake))

    def generator_loss(self, batch):
        return tf.reduce_mean(tf.nn.softplus(-self.discriminator(self.generator(batch["latent"]))))

    def update_discriminator(self, batch):
        with tf.GradientTape() as tape:
            loss = self.discriminator_loss(batch)
        weights = self.discriminator.trainable_weights
        self.d_optimizer.apply_gradients(zip(tape.gradient(loss, weights), weights, strict=True))
        self.d_tracker.update_state(loss)

    def update_generator(self, batch):
        with tf.GradientTape() as tape:
            loss = self.generator_loss(batch)
        weights = self.generator.trainable_weights
        self.g_optimizer.apply_gradients(zip(tape.gradient(loss, weights), weights, strict=True))
        self.g_tracker.update_state(loss)

    def train_step(self, batch):
        self.update_discriminator(batch)
        self.update_generator(batch)
        return {metric.name: metric.result() for metric in self.metrics}


def adversarial(model, inputs, **noise):
    model.compile(keras.optimizers.SGD(0.1), keras.optimizers.Adam(0.01, beta_1=0.5))
    return model, {"real": inputs.features(), "latent": inputs.normal(LATENT), **noise}


class R1GAN(GAN):
    def discriminator_loss(self, batch):
        with tf.GradientTape() as tape:
            tape.watch(batch["real"])
            score = tf.reduce_sum(self.discriminator(batch["real"]))
        penalty = tf.reduce_sum(tf.square(tape.gradient(score, batch["real"])), axis=1)
        return super().discriminator_loss(batch) + 0.5 * tf.reduce_mean(penalty)


def r1_penalty(inputs):
    """A GAN with the R1 gradient penalty on real examples."""
    return adversarial(R1GAN(), inputs)


class PathLengthGAN(GAN):
    def __init__(self):
        super().__init__()
        self.mean_length = tf.Variable(0.0, dtype=self.compute_dtype, trainable=False)

    def generator_loss(self, batch):
        with tf.GradientTape() as tape:
            tape.watch(batch["latent"])
            projection = tf.reduce_sum(self.generator(batch["latent"]) * batch["direction"])
        lengths = tf.norm(tape.gradient(projection, batch["latent"]), axis=1)
        mean_length = self.mean_length + 0.3 * (tf.reduce_mean(lengths) - self.mean_length)
        self.mean_length.assign(mean_length)
        return super().generator_loss(batch) + tf.reduce_mean(tf.square(lengths - mean_length))


def path_length(inputs):
    """The path-length penalty of StyleGAN2, with its running mean in a `tf.Variable`."""
    return adversarial(PathLengthGAN(), inputs, direction=inputs.features())


class RelativisticGAN(GAN):
    def margins(self, batch):
        real, fake = self.discriminator(batch["real"]), self.discriminator(self.generator(batch["latent"]))
        return real - ops.mean(fake), fake - ops.mean(real)

    def discriminator_loss(self, batch):
        real, fake = self.margins(batch)
        return ops.mean(ops.softplus(-real)) + ops.mean(ops.softplus(fake))

    def generator_loss(self, batch):
        real, fake = self.margins(batch)
        return ops.mean(ops.softplus(real)) + ops.mean(ops.softplus(-fake))


def relativistic_gan(inputs):
    """The relativistic average GAN."""
    return adversarial(RelativisticGAN(), inputs)


class MinibatchDeviation(layers.Layer):
    def call(self, x):
        deviation = tf.reduce_mean(tf.sqrt(tf.math.reduce_variance(x, axis=0) + 1e-8))
        return tf.concat([x, tf.tile(tf.reshape(deviation, [1, 1]), [tf.shape(x)[0], 1])], axis=1)


def minibatch_stddev(inputs):
    """A discriminator with the minibatch standard deviation of progressive GANs."""
    stack = [keras.Input((FEATURES,)), layers.Dense(4, "tanh"), MinibatchDeviation(), layers.Dense(1)]
    return adversarial(GAN(keras.Sequential(stack)), inputs)


class DelayedGAN(GAN):
    def compile(self, d_optimizer, g_optimizer):
        super().compile(d_optimizer, g_optimizer)
        g_optimizer.build(self.generator.trainable_weights)

    def train_step(self, batch):
        self.update_discriminator(batch)
        tf.cond(self.d_optimizer.iterations % 2 == 0, lambda: self.update_generator(batch), lambda: None)
        return {metric.name: metric.result() for metric in self.metrics}


def delayed_generator(inputs):
    """A GAN whose generator is updated at every second step."""
    return adversarial(DelayedGAN(), inputs)


class AveragedQuantizer(layers.Layer):
    def build(self, shape):
        self.codebook = self.add_weight(shape=(4, shape[-1]), initializer="glorot_uniform", trainable=False)
        self.sums = self.add_weight(shape=(4, shape[-1]), initializer="zeros", trainable=False)
        self.sizes = self.add_weight(shape=(4,), initializer="ones", trainable=False)
        self.sums.assign(self.codebook)

    def call(self, x, training=False):
        distances = ops.sum(ops.square(x[:, None] - self.codebook), axis=-1)
        codes = ops.one_hot(ops.argmin(distances, axis=1), 4, dtype=x.dtype)
        quantized = ops.matmul(codes, self.codebook)
        if training:
            self.sizes.assign(0.8 * self.sizes + 0.2 * ops.sum(codes, axis=0))
            self.sums.assign(0.8 * self.sums + 0.2 * ops.matmul(ops.transpose(codes), x))
            self.codebook.assign(self.sums / (self.sizes[:, None] + 1e-5))
        self.add_loss(0.25 * ops.mean(ops.square(ops.stop_gradient(quantized) - x)))
        return x + ops.stop_gradient(quantized - x)


def vq_vae_ema(inputs):
    """VQ-VAE with a codebook of exponential moving averages."""
    stack = [keras.Input((FEATURES,)), layers.Dense(LATENT), AveragedQuantizer(), layers.Dense(FEATURES)]
    x = inputs.features()
    return compiled(keras.Sequential(stack), "mse"), (x, x)


def log_density(z, mean, log_variance):
    return -0.5 * (tf.square(z - mean) * tf.exp(-log_variance) + log_variance + math.log(2 * math.pi))


class TCVAE(Tracked):
    def __init__(self):
        super().__init__()
        self.encoder, self.decoder = mlp(2 * LATENT), mlp(FEATURES, inputs=LATENT)

    def objective(self, batch):
        x, noise = batch
        mean, log_variance = tf.split(self.encoder(x), 2, axis=1)
        z = mean + tf.exp(0.5 * log_variance) * noise
        reconstruction = tf.reduce_sum(tf.square(x - self.decoder(z)), axis=1)
        divergence = 0.5 * tf.reduce_sum(tf.square(mean) + tf.exp(log_variance) - log_variance - 1, axis=1)
        pairs = log_density(z[:, None], mean[None], log_variance[None])
        log_count = tf.math.log(tf.cast(tf.shape(x)[0], x.dtype))
        joint = tf.reduce_logsumexp(tf.reduce_sum(pairs, axis=2), axis=1) - log_count
        marginals = tf.reduce_sum(tf.reduce_logsumexp(pairs, axis=1) - log_count, axis=1)
        return tf.reduce_mean(reconstruction + divergence + 3 * (joint - marginals))


def beta_tcvae(inputs):
    """Beta-TCVAE: the total correlation, estimated from all pairs of a batch."""
    return compiled(TCVAE()), (inputs.features(), inputs.normal(LATENT))


class SlicedWasserstein(Tracked):
    def __init__(self):
        super().__init__()
        self.encoder, self.decoder = mlp(LATENT), mlp(FEATURES, inputs=LATENT)
        self.seed_generator = keras.random.SeedGenerator(5)

    def objective(self, batch):
        x, prior = batch
        z = self.encoder(x)
        directions = ops.normalize(keras.random.normal((LATENT, 5), seed=self.seed_generator), axis=0)
        distance = ops.square(ops.sort(z @ directions, axis=0) - ops.sort(prior @ directions, axis=0))
        return ops.mean(ops.square(x - self.decoder(z))) + ops.mean(distance)


def sliced_wasserstein(inputs):
    """The sliced-Wasserstein autoencoder: sorted random projections."""
    return compiled(SlicedWasserstein()), (inputs.features(), inputs.normal(LATENT))
