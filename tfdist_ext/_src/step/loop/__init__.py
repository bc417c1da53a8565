"""How features take part in Keras' `fit`, `evaluate` and `predict`: as participants and as readers of the input."""
