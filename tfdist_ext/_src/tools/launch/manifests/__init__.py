"""What does the scheduler of a cluster want to read? Pure: text, and nothing is started."""
