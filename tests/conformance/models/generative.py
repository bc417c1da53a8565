"""Autoencoders, diffusion and GANs."""

import keras
import tensorflow as tf
from keras import layers, ops

from tests.conformance.models.networks import IMAGE, decoder, encoder
from tests.conformance.models.optimizers import adam
from tests.conformance.models.representations import Tracked

LATENT = 8


def sample(batch, distribution, shape, **options):
    return distribution((ops.shape(batch["image"])[0], *shape), **options)


class VAE(Tracked):
    def __init__(self):
        super().__init__()
        self.encoder, self.decoder = encoder(2 * LATENT), decoder(LATENT)
        self.seeds = keras.random.SeedGenerator(5)

    def objective(self, batch):
        mean, log_variance = ops.split(self.encoder(batch["image"]), 2, axis=1)
        noise = sample(batch, keras.random.normal, [LATENT], seed=self.seeds)
        decoded = self.decoder(mean + ops.exp(log_variance / 2) * noise)
        error = ops.sum(keras.losses.binary_crossentropy(batch["image"], decoded), axis=(1, 2))
        divergence = ops.sum(mean**2 + ops.exp(log_variance) - log_variance - 1, axis=1) / 2
        return ops.mean(error) + ops.mean(divergence)


def vae(inputs):
    model = VAE()
    model.compile(adam())
    return model, {"image": inputs.uniform(*IMAGE)}


class Quantizer(layers.Layer):
    def build(self, shape):
        self.codes = self.add_weight(shape=(32, shape[-1]), initializer="random_normal")

    def call(self, latents):
        flat = tf.reshape(latents, [-1, latents.shape[-1]])
        distances = tf.reduce_sum(self.codes**2, 1) - 2 * tf.matmul(flat, self.codes, transpose_b=True)
        nearest = tf.reshape(
            tf.matmul(tf.one_hot(tf.argmin(distances, 1), 32), self.codes), tf.shape(latents)
        )
        self.add_loss(tf.reduce_mean((nearest - tf.stop_gradient(latents)) ** 2))
        self.add_loss(0.25 * tf.reduce_mean((tf.stop_gradient(nearest) - latents) ** 2))
        return latents + tf.stop_gradient(nearest - latents)


class VQVAE(Tracked):
    def __init__(self):
        super().__init__()
        self.network = keras.Sequential(
            [encoder(16), layers.Reshape((4, 4)), Quantizer(), layers.Flatten(), decoder(16)]
        )

    def objective(self, images):
        return tf.reduce_mean((self.network(images) - images) ** 2) / 0.08 + sum(self.network.losses)


def vq_vae(inputs):
    model = VQVAE()
    model.compile(adam())
    return model, inputs.uniform(*IMAGE)


def unet():
    images, variances = keras.Input(IMAGE), keras.Input((1, 1, 1))
    waves = layers.Lambda(lambda v: ops.sin(v * ops.exp(ops.linspace(0.0, 3.0, 4))), output_shape=(1, 1, 4))(
        variances
    )
    skip = layers.Concatenate()([layers.Conv2D(4, 1)(images), layers.UpSampling2D(16)(waves)])
    low = layers.Conv2D(8, 3, padding="same", activation="swish")(layers.AveragePooling2D(2)(skip))
    high = layers.UpSampling2D(2, interpolation="bilinear")(layers.GroupNormalization(2)(low))
    return keras.Model([images, variances], layers.Conv2D(3, 1)(high + skip))


class DDIM(keras.Model):
    def __init__(self):
        super().__init__()
        self.network, self.averaged = unet(), unet()
        self.averaged.set_weights(self.network.get_weights())
        self.tracker = keras.metrics.Mean(name="noise_loss")

    def noise_loss(self, network, batch):
        noise = sample(batch, keras.random.normal, IMAGE)
        angles = 0.3 + 1.2 * sample(batch, keras.random.uniform, (1, 1, 1))
        noisy = ops.cos(angles) * batch["image"] + ops.sin(angles) * noise
        return self.loss(noise, network([noisy, ops.sin(angles) ** 2]))

    def train_step(self, batch):
        with tf.GradientTape() as tape:
            loss = self.noise_loss(self.network, batch)
        weights = self.network.trainable_weights
        self.optimizer.apply_gradients(zip(tape.gradient(loss, weights), weights, strict=True))
        self.tracker.update_state(loss)
        for average, weight in zip(self.averaged.weights, self.network.weights, strict=True):
            average.assign(0.9 * average + 0.1 * weight)
        return {"noise_loss": self.tracker.result()}

    def test_step(self, batch):
        self.tracker.update_state(self.noise_loss(self.averaged, batch))
        return {"noise_loss": self.tracker.result()}


def ddim(inputs):
    model = DDIM()
    model.compile(adam(weight_decay=1e-4), loss=keras.losses.mean_squared_error)
    return model, {"image": inputs.uniform(*IMAGE)}


class DCGAN(keras.Model):
    critic_steps = 1

    def __init__(self):
        super().__init__()
        self.generator, self.critic = decoder(LATENT), encoder(1)
        self.critic_tracker, self.generator_tracker = keras.metrics.Mean(), keras.metrics.Mean()
        self.crossentropy = keras.losses.BinaryCrossentropy(from_logits=True)

    def compile(self):
        super().compile()
        self.critic_optimizer, self.generator_optimizer = adam(beta_1=0.5), adam(beta_1=0.5)

    def generate(self, batch):
        return self.generator(sample(batch, keras.random.normal, [LATENT]))

    def critic_loss(self, batch):
        count = ops.shape(batch["image"])[0]
        labels = ops.concatenate([ops.zeros((count, 1)), 0.9 * ops.ones((count, 1))])
        return self.crossentropy(labels, self.critic(ops.concatenate([self.generate(batch), batch["image"]])))

    def generator_loss(self, batch):
        logits = self.critic(self.generate(batch))
        return self.crossentropy(ops.ones_like(logits), logits)

    def track(self, critic_loss, generator_loss):
        return {
            "critic": self.critic_tracker(critic_loss),
            "generator": self.generator_tracker(generator_loss),
        }

    def train_step(self, batch):
        critic, generator = self.critic.trainable_weights, self.generator.trainable_weights
        for _ in range(self.critic_steps):
            with tf.GradientTape() as tape:
                critic_loss = self.critic_loss(batch)
            self.critic_optimizer.apply(tape.gradient(critic_loss, critic), critic)
        with tf.GradientTape() as tape:
            generator_loss = self.generator_loss(batch)
        self.generator_optimizer.apply(tape.gradient(generator_loss, generator), generator)
        return self.track(critic_loss, generator_loss)

    def test_step(self, batch):
        return self.track(self.critic_loss(batch), self.generator_loss(batch))


class SimultaneousGAN(DCGAN):
    def train_step(self, batch):
        critic, generator = self.critic.trainable_weights, self.generator.trainable_weights
        with tf.GradientTape(persistent=True) as tape:
            losses = self.critic_loss(batch), self.generator_loss(batch)
        gradients = tape.gradient(losses[0], critic), tape.gradient(losses[1], generator)
        self.critic_optimizer.apply(gradients[0], critic)
        self.generator_optimizer.apply(gradients[1], generator)
        return self.track(*losses)


class WGAN(DCGAN):
    critic_steps = 2

    def critic_loss(self, batch):
        real, fake = batch["image"], self.generate(batch)
        between = real + sample(batch, keras.random.uniform, (1, 1, 1)) * (fake - real)
        with tf.GradientTape() as tape:
            tape.watch(between)
            scores = self.critic(between)
        slopes = tf.sqrt(tf.reduce_sum(tape.gradient(scores, between) ** 2, axis=[1, 2, 3]))
        distance = tf.reduce_mean(self.critic(fake)) - tf.reduce_mean(self.critic(real))
        return distance + 10 * tf.reduce_mean((slopes - 1) ** 2)

    def generator_loss(self, batch):
        return -tf.reduce_mean(self.critic(self.generate(batch)))


def gan(inputs, model):
    model.compile()
    return model, {"image": inputs.uniform(*IMAGE)}


def dcgan(inputs):
    return gan(inputs, DCGAN())


def simultaneous_gan(inputs):
    return gan(inputs, SimultaneousGAN())


def wgan_gp(inputs):
    return gan(inputs, WGAN())
