"""The tasks of a job, their hosts and their servers. Importing these modules does not import TensorFlow."""
