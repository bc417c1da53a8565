"""Plans and applies the placement of a Keras model, layer by layer."""
