"""The TPU strategy, whose Keras steps run as one replicated XLA program and equal those of one device."""
