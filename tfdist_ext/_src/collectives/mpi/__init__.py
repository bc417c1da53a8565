"""Collectives through MPI. Importing this package neither imports mpi4py nor initializes MPI."""
