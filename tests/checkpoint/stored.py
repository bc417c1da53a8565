"""A store of objects in memory, which fails or crashes at a chosen request."""

from tests.checkpoint.disks import Crash
from tfdist_ext._src.checkpoint.stores.store_directory import StoreDirectory

URL = "test://bucket/run"


class MemoryStore:
    """Keeps what is stored in a dictionary.

    Args:
        objects: Name to bytes; two stores may share them, as two processes do.
        before: Called before each change with its number and name.
    """

    def __init__(self, objects, before=lambda number, name: None):
        self.objects, self.calls, self._before = objects, [], before

    def _change(self, name):
        self.calls.append(name)
        self._before(len(self.calls) - 1, name)

    def put_file(self, name, path):
        self._change(name)
        with open(path, "rb") as file:
            self.objects[name] = file.read()

    def put(self, name, data, *, is_new=False):
        self._change(name)
        if is_new and name in self.objects:
            raise FileExistsError(name)
        self.objects[name] = data

    def copy(self, source, name):
        self.put(name, self.objects[source])

    def get_file(self, name, path):
        if name not in self.objects:
            raise FileNotFoundError(name)
        with open(path, "wb") as file:
            file.write(self.objects[name])

    def get(self, name):
        return self.objects.get(name)

    def sizes(self):
        return {name: len(data) for name, data in self.objects.items()}

    def remove(self, name):
        self._change(name)
        self.objects.pop(name, None)


def crashing_at(crash_number):
    """Returns what makes a store die before a change, and lets none happen afterwards."""

    def before(number, name):
        if number >= crash_number:
            raise Crash

    return before


def opened(objects, spill, before=lambda number, name: None):
    """Opens the place in a store as a new process does, on the machine that has this spill."""
    return StoreDirectory(URL, store=MemoryStore(objects, before), spill=str(spill))
