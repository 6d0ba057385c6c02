"""Start times of programs, as a ratio to `python -c pass`.

    python benchmarks/imports.py [--runs 20] [--tree DIRECTORY ...] [--only TEXT]

Prints medians of the CPU time, and of the time until the program has ended; for `geraft serve`, until the node answers.
The programs run in turns, so that other load affects all of them. --tree compares several checkouts of geraft.
`python -X importtime` shows the imported modules and their cost; tests/root_modules/test_imports.py lists the allowed
ones.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import median

from run_limits import parse_and_supervise

NODE = "serve --id n1 --listen 127.0.0.1:0 --bootstrap n1=127.0.0.1:7001 --data-dir"
PROGRAMS = {
    "python -c pass": ["-c", "pass"],
    "import geraft": ["-c", "import geraft"],
    "import geraft.core.raft": ["-c", "import geraft.core.raft"],
    "from geraft.kv import put": ["-c", "from geraft.kv import put"],
    "from geraft import Client": ["-c", "from geraft import Client"],
    "from geraft import RaftNode, SqliteStorage": ["-c", "from geraft import RaftNode, SqliteStorage"],
    "the imports of an attached process": ["-c", "import geraft.opening, geraft.structures.store"],
    "the imports of a node": ["-c", "import geraft.node.local_route, geraft.opening, geraft.structures.store"],
    "import geraft.cli": ["-c", "import geraft.cli"],
    "geraft --help": ["-m", "geraft", "--help"],
    "geraft kv get --help": ["-m", "geraft", "kv", "get", "--help"],
    "geraft serve, until it answers": ["-m", "geraft", *NODE.split()],
}


def start_seconds(arguments: list[str], tree: Path) -> tuple[float, float]:
    """Return CPU time and elapsed time of one run."""
    with tempfile.TemporaryDirectory() as directory:
        serves = "serve" in arguments
        began = time.perf_counter()
        process = subprocess.Popen(
            [sys.executable, *arguments, *([directory] if serves else [])],
            cwd=tree,
            env={**os.environ, "PYTHONDONTWRITEBYTECODE": "", "GERAFT_PLUGINS_OFF": "all"},
            stdout=subprocess.PIPE if serves else subprocess.DEVNULL,
        )
        if process.stdout is not None:
            assert b"is ready" in process.stdout.readline()
            process.kill()
        _, status, usage = os.wait4(process.pid, 0)
        seconds = time.perf_counter() - began
        process.returncode = os.waitstatus_to_exitcode(status)
        assert serves or process.returncode == 0, arguments
        if process.stdout is not None:
            process.stdout.close()
    return usage.ru_utime + usage.ru_stime, seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", type=int, default=20, help="of each program")
    parser.add_argument("--tree", type=Path, nargs="+", default=[Path(__file__).resolve().parent.parent])
    parser.add_argument("--only", default="", help="programs whose name has this in it")
    arguments = parse_and_supervise(parser)
    base, *others = PROGRAMS
    names = [base, *(name for name in others if arguments.only in name)]
    runs = {(name, tree): [] for name in names for tree in arguments.tree}
    for number in range(arguments.runs + 1):
        for (name, tree), times in runs.items():
            taken = start_seconds(PROGRAMS[name], tree)
            if number:  # the first run compiles the modules
                times.append(taken)
    for tree in arguments.tree:
        print(f"\n{tree}\n{'':44}{'CPU, ms':>9}{'ratio':>7}{'time, ms':>10}{'ratio':>7}")
        bases = [median(column) for column in zip(*runs[base, tree], strict=True)]
        for name in names:
            cpu, seconds = (median(column) for column in zip(*runs[name, tree], strict=True))
            print(f"{name:44}{cpu * 1e3:9.0f}{cpu / bases[0]:7.1f}{seconds * 1e3:10.0f}{seconds / bases[1]:7.1f}")


if __name__ == "__main__":
    main()
