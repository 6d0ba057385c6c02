"""Memory, descriptors, CPU time and disk space of other processes. Needs Linux."""

from __future__ import annotations

import contextlib
import os
import re
import threading
import time
from collections import Counter
from collections.abc import Collection, Iterable
from pathlib import Path

SAMPLE_SECONDS = 0.1
IDLE_CORES = 0.15
"""Processes count as idle while they together use less than this share of a core."""
IDLE_WAIT_SECONDS_MAX = 120.0


def peak_memory_bytes(pid: int) -> int:
    """Return the peak resident size of a process; 0 if the process has ended."""
    with contextlib.suppress(OSError):
        if found := re.search(r"VmHWM:\s*(\d+) kB", Path(f"/proc/{pid}/status").read_text()):
            return int(found[1]) * 1024
    return 0


def descriptors(pid: int) -> list[str]:
    """Return the paths below /proc of the open descriptors of a process; none if the process has ended."""
    try:
        return [entry.path for entry in os.scandir(f"/proc/{pid}/fd")]
    except OSError:
        return []


def cpu_seconds(pids: Iterable[int]) -> float:
    """Return the user and system time of the processes, and of their children that have ended."""
    ticks = 0
    for pid in pids:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        ticks += sum(map(int, fields[11:15]))
    return ticks / os.sysconf("SC_CLK_TCK")


def cpu_seconds_with_children(pids: Iterable[int]) -> float:
    """Return the user and system time of the processes, and of all that their main threads have started."""
    seconds = 0.0
    for pid in pids:
        with contextlib.suppress(OSError):  # the process has just ended
            children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
            seconds += cpu_seconds([pid]) + cpu_seconds_with_children(map(int, children))
    return seconds


def written_bytes(pid: int) -> int:
    """Return the bytes that a process has written to files on disks, in whole pages of the system's cache."""
    figures = dict(line.split(": ") for line in Path(f"/proc/{pid}/io").read_text().splitlines())
    return int(figures["write_bytes"])


def wait_until_idle(pids: Collection[int], seconds: float) -> None:
    """Block until the processes have been idle for this long. Prints a note and returns if they stay busy."""
    deadline = time.monotonic() + IDLE_WAIT_SECONDS_MAX
    while time.monotonic() < deadline:
        before = cpu_seconds(pids)
        time.sleep(seconds)  # the period of the measurement
        if cpu_seconds(pids) - before < IDLE_CORES * seconds:
            return
    print(f"the nodes were still busy after {IDLE_WAIT_SECONDS_MAX:g} s")


def sizes_below(directory: Path, pids: Iterable[int] = ()) -> dict[Path, int]:
    """Return the bytes on disk of each file. A file with several hard links counts once.

    pids: processes whose open files count too if they were deleted from the directory, since they still take space.
    """
    paths = {Path(parent, name): Path(parent, name) for parent, _, names in os.walk(directory) for name in names}
    for pid in pids:
        for descriptor in descriptors(pid):
            with contextlib.suppress(OSError):  # the process has just closed it
                target = os.readlink(descriptor)
                if target.startswith(f"{directory}/") and target.endswith(" (deleted)"):
                    paths[Path(descriptor)] = Path(target)
    sizes: Counter[Path] = Counter()
    inodes = set()
    for path, name in paths.items():
        with contextlib.suppress(OSError):  # the node has just deleted it
            status = path.stat()
            if status.st_ino not in inodes:
                inodes.add(status.st_ino)
                sizes[name] += status.st_blocks * 512
    return sizes


class Sampler(contextlib.AbstractContextManager["Sampler"]):
    """Records the peak usage of processes in a thread, until the end of the block.

    folder: if given, the sampler also records the sizes of the nodes' directories in it.
    """

    def __init__(self, folder: Path | None = None) -> None:
        self._folder = folder
        self.pids: dict[str, int] = {}
        """The processes, by title. The caller adds and removes them."""
        self.memory_bytes: Counter[str] = Counter()
        self.descriptors: Counter[str] = Counter()
        self.directory_bytes: list[int] = []
        """The size of the largest directory in each sample."""
        self._lock = threading.Lock()
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()

    def _run(self) -> None:
        while not self._stop.wait(SAMPLE_SECONDS):  # files and descriptors have no peak that could be read at the end
            self.sample()

    def sample(self) -> None:
        with self._lock:
            pids = self.pids.copy()
            for title, pid in pids.items():
                self.memory_bytes[title] = max(self.memory_bytes[title], peak_memory_bytes(pid))
                self.descriptors[title] = max(self.descriptors[title], len(descriptors(pid)))
            if self._folder:
                directories: Counter[str] = Counter()
                for path, size_bytes in sizes_below(self._folder, pids.values()).items():
                    directories[path.relative_to(self._folder).parts[0]] += size_bytes
                self.directory_bytes.append(max(directories.values(), default=0))
