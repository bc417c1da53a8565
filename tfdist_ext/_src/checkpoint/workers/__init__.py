"""Who takes part in a save, and who is stopped by a signal?"""
