"""Small convolutional networks for 16 x 16 images."""

import keras
from keras import layers

IMAGE = (16, 16, 3)


def encoder(width: int) -> keras.Model:
    convolution = layers.Conv2D(8, 3, strides=2, padding="same", activation="swish")
    return keras.Sequential([keras.Input(IMAGE), convolution, layers.Flatten(), layers.Dense(width)])


def decoder(width: int) -> keras.Model:
    convolution = layers.Conv2DTranspose(3, 4, strides=2, padding="same", activation="sigmoid")
    return keras.Sequential(
        [keras.Input((width,)), layers.Dense(256, "swish"), layers.Reshape((8, 8, 4)), convolution]
    )
