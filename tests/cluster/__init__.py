"""Tasks of a cluster, started and stopped."""
