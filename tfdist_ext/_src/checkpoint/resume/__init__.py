"""What a restart does. Read `format/saved_state.py`, then `plan.py`, then `executor.py`."""
