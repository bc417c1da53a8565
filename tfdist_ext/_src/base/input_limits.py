"""The limits on counts and files that a user supplies. They are far above real use, and listed in docs/cli.md."""

MAX_TASKS = 8192
MAX_TASKS_PER_HOST = 1024
# Of a task or a host.
MAX_CPUS = 65_536
# A file that a user writes.
MAX_BYTES = 4 * 2**20
# A description that this package writes, such as a checkpoint's manifest or one run record.
MAX_STORED_BYTES = 64 * 2**20
# All run records that are read at once.
MAX_RECORDS_BYTES = 2**30
MAX_DEPTH = 64
