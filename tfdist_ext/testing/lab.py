"""Simulates several hosts on one machine, so that tests can partition the network between them.

Each host, and the router that joins them, is a Linux network namespace. The machine's own network is not changed, and
the namespaces are removed when the process that created them ends.
"""

from tfdist_ext._src.tools.testing.lab import Host, Lab, enter, why_not

__all__ = ["Host", "Lab", "enter", "why_not"]
