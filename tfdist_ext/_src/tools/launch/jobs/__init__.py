"""Plans the tasks of a job, and runs them on this machine, under MPI or on Ray."""
