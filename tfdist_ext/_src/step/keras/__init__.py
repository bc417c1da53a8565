"""What does Keras ask about a replica?

`patches.py` replaces the functions of Keras that must know; what they do for a strategy its `KerasHooks` say.
"""
