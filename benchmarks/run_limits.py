"""Limits of time and disk space for the benchmarks, tools/prove and the fuzzer, and the clean-up after them.

The process that the user has started becomes a supervisor. It checks the free space, creates a folder, and runs the
same command again in a new process group, with TMPDIR in that folder. When the program ends, at the time limit, and at
SIGTERM, SIGINT or SIGHUP, it ends all processes and then removes the folder. So the clean-up also works for a program
that hangs in a call into C.
"""

from __future__ import annotations

import argparse
import ctypes
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

MB = 1_000_000
LIMIT_SECONDS = 600
DISK_MEGABYTES = 1000
GRACE_SECONDS = 5.0
"""Time for the processes to end before they get SIGKILL. PostgreSQL needs it to release its shared memory."""
POLL_SECONDS = 0.05
LIMIT_STATUS = 124
"""Exit status at the time limit, as with the command `timeout`."""
FOLDER_VARIABLE = "BENCHMARK_FOLDER"
"""Set for all supervised processes, so a benchmark that another one starts shares its supervisor."""
GUARD = ["sh", "-c", "read line; kill -KILL 0"]
"""Kills its process group when its stdin closes, which happens if the supervisor gets SIGKILL."""
PR_SET_CHILD_SUBREAPER = 36


def parse_and_supervise(
    parser: argparse.ArgumentParser,
    *,
    seconds: Callable[[argparse.Namespace], float] = lambda given: LIMIT_SECONDS,
    megabytes: Callable[[argparse.Namespace], float] = lambda given: DISK_MEGABYTES,
    stop_signal: int = signal.SIGTERM,
    keeps_failures: bool = False,
) -> argparse.Namespace:
    """Parse the command line, with the options for limits. Returns only in the supervised process.

    Call this before the program starts or writes anything. The result's `folder` is the directory of the run.

    seconds, megabytes: return the default time limit, and the disk space that a run with these arguments needs.
    stop_signal: asks the processes to end.
    keeps_failures: keep the files if the program itself ends with a failure.
    """
    parser.add_argument("--limit-seconds", type=float, help="end the run after this time; see benchmarks/README.md")
    parser.add_argument("--directory", type=Path, help="where the files of the run go; by default TMPDIR, if on a disk")
    given = parser.parse_args()
    if FOLDER_VARIABLE in os.environ:
        given.folder = Path(os.environ[FOLDER_VARIABLE])
        sys.stdout.reconfigure(line_buffering=True)  # or a run that is ended would lose its output
        return given
    from geraft.admin.local_cluster import directory_on_disk  # here, as a program may still patch its process

    limit_seconds = seconds(given) if given.limit_seconds is None else given.limit_seconds
    directory = (given.directory or directory_on_disk()).resolve()
    if not limit_seconds > 0:
        parser.error(f"--limit-seconds must be above 0, not {limit_seconds:g}")
    if not directory.is_dir() or not os.access(directory, os.W_OK):
        parser.error(f"--directory must be a writable directory, and {directory} is not")
    if (free := shutil.disk_usage(directory).free / MB) < (needed := megabytes(given)):
        sys.exit(
            f"this run needs {needed:,.0f} MB of disk space, but {directory} has {free:,.0f} MB free:"
            " choose a smaller run, or another --directory"
        )
    sys.exit(_supervise(directory, limit_seconds, stop_signal, keeps_failures))


def adopt_orphans() -> None:
    """On Linux, make orphaned descendants children of this process, also those that have left its process group."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, *map(ctypes.c_ulong, (1, 0, 0, 0)))


def _supervise(directory: Path, limit_seconds: float, stop_signal: int, keeps_failures: bool) -> int:
    """Run the program in a new folder, clean up, and return the exit status."""
    received: list[int] = []
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:  # nohup ignores it
            signal.signal(number, lambda number, _: received.append(number))
    adopt_orphans()
    deadline = time.monotonic() + limit_seconds
    folder = Path(tempfile.mkdtemp(prefix="geraft-run-", dir=directory))
    environment = os.environ | dict.fromkeys((FOLDER_VARIABLE, "TMPDIR", "SQLITE_TMPDIR"), str(folder))
    command, status = [sys.executable, *sys.orig_argv[1:]], None
    guard = subprocess.Popen(GUARD, stdin=subprocess.PIPE, process_group=0)
    try:
        program = subprocess.Popen(command, env=environment, stdin=subprocess.DEVNULL, process_group=guard.pid)
        while not received and (status := program.poll()) is None and time.monotonic() < deadline:
            time.sleep(POLL_SECONDS)
    finally:
        guard.kill()
        _end_processes(guard.pid, stop_signal)
        if keeps_failures and status and any(folder.iterdir()):
            print(f"the files of this run are kept in {folder}", file=sys.stderr)
        else:
            shutil.rmtree(folder)
    if status is not None:
        return status if status >= 0 else 128 - status
    if received:
        return 128 + received[0]
    print(f"the run was ended at its time limit of {limit_seconds:g} s: raise --limit-seconds", file=sys.stderr)
    return LIMIT_STATUS


def _end_processes(group: int, stop_signal: int) -> None:
    """End the process group and all children of this process, and wait for the children."""
    _send(-group, stop_signal)
    deadline = time.monotonic() + GRACE_SECONDS
    with suppress(ChildProcessError):  # no child is left
        while True:
            if os.waitpid(-1, os.WNOHANG)[0]:
                continue
            if time.monotonic() > deadline:
                for target in (-group, *_children()):
                    _send(target, signal.SIGKILL)
            time.sleep(POLL_SECONDS)
    _send(-group, signal.SIGKILL)  # on macOS, orphans do not become children of this process


def _send(target: int, number: int) -> None:
    with suppress(ProcessLookupError, PermissionError):  # macOS raises the second for a group of zombies
        os.kill(target, number)


def _children() -> list[int]:
    """Return the children of this process; none on a system without /proc."""
    found = []
    for path in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # the process has just ended
            if int((path / "stat").read_bytes().rpartition(b")")[2].split()[1]) == os.getpid():
                found.append(int(path.name))
    return found
