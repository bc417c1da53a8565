"""One interface for how a variable is stored and updated, under both kinds of strategy."""

from tfdist_ext._src.sharding.storage.base import Storage as Storage
from tfdist_ext._src.sharding.storage.base import TableShard as TableShard
from tfdist_ext._src.sharding.storage.selection import storage_of as storage_of
from tfdist_ext._src.sharding.storage.selection import storages_of as storages_of
from tfdist_ext._src.sharding.storage.stacks import stacks_among as stacks_among
from tfdist_ext._src.sharding.storage.stacks import to_rows as to_rows
