"""Collective operations between workers, such as all-reduce, all-gather and broadcast.

`ProcessGroup` is the public class. Below it, each collective is a state machine over NumPy buffers that
knows neither sockets nor threads (`algorithms.py` selects one), and `streams.py` matches the
operations of one task with those of the others.
"""
