"""The record of what a client was told has been written."""

import itertools
import time

from containers import eventually, require


class Writes:
    def __init__(self):
        self.versions, self.times, self.checked_at = {}, [], time.monotonic()

    def add(self, key, version):
        self.versions[key] = version
        self.times.append(time.monotonic())

    def check(self, read_all):
        """Waits for another write, and fails if one is lost. Returns the longest pause since the last check, in seconds."""
        count = len(self.times)
        eventually(lambda: require(len(self.times) > count, "no write is acknowledged"), 150)
        versions, times = self.versions.copy(), [self.checked_at] + [it for it in self.times if it > self.checked_at]
        stored = eventually(read_all)
        lost = [key for key, version in versions.items() if stored.get(key) != version]
        assert not lost, f"{len(lost)} of {len(versions)} acknowledged writes are lost, such as {lost[0]}"
        self.checked_at = times[-1]
        return max(later - earlier for earlier, later in itertools.pairwise(times))
