"""What is kept of a run, and written down?"""
