"""Jobs with several phases, and restarts with changed settings."""
