"""Links between processes."""
