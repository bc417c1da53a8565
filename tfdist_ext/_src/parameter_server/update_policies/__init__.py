"""Update policies, which control staleness and quorum in parameter server training.

`Ledger` enforces a policy and counts pushes, and `Leases` assigns batches to workers. All of it is
plain Python: no TensorFlow, no threads, and time comes from a clock that is an argument.
"""
