"""Tools for testing distributed programs and injecting faults."""
