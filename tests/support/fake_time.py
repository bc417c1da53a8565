"""A replacement for the `time` module in which time passes only by sleeping."""


class FakeTime:
    """A clock that starts at zero and records every sleep instead of waiting."""

    def __init__(self):
        self.sleeps = []

    def monotonic(self):
        return sum(self.sleeps)

    def sleep(self, seconds):
        self.sleeps.append(seconds)
