"""The CPUs, accelerators, ports and files that the tasks of one host share."""
