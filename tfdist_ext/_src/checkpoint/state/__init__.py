"""What belongs to the state of a run besides its variables?"""
