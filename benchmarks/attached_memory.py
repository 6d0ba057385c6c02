"""Memory of web workers that share a node: Flask under gunicorn, with and without geraft.

    python benchmarks/attached_memory.py [--workers 5]

One worker runs the node, the others are attached to it. Prints for each the memory of its own, and the proportional set
size (PSS), which includes its part of shared memory.
"""

from __future__ import annotations

import argparse
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from run_limits import parse_and_supervise

from geraft.testing.cluster import free_addresses, wait_until

SITE = """
import os
from flask import Flask

app = Flask(__name__)
owner = ""
"""
WITH_GERAFT = """
import geraft
from geraft.structures import Structures

store = geraft.open("n1", Structures, id="n1", members={"n1": "ADDRESS"}).with_options(timeout_seconds=60.0)
store.counter("visits").add()
owner = store.node.status().process_id
"""
UP = """
with open(f"up{os.getpid()}.new", "w") as file:
    file.write(str(owner))
os.rename(file.name, f"up{os.getpid()}")
"""


@contextmanager
def workers_of(site: str, count: int) -> Iterator[dict[int, str]]:
    """Return the role of each worker process: whether it runs the node."""
    with tempfile.TemporaryDirectory() as folder:
        (Path(folder) / "site_of_workers.py").write_text(site)
        (address,) = free_addresses(1)
        command = [sys.executable, "-m", "gunicorn", "-w", str(count), "-b", address, "--timeout", "300"]
        with (Path(folder) / "log").open("w") as log:
            process = subprocess.Popen([*command, "site_of_workers:app"], cwd=folder, stderr=log)
        try:
            wait_until("all workers are up", lambda: len(list(Path(folder).glob("up*[0-9]"))) == count, 300.0)
            yield {int(one.name.removeprefix("up")): one.read_text() for one in Path(folder).glob("up*[0-9]")}
        finally:
            process.terminate()
            process.wait()


def megabytes(process: int) -> tuple[float, float]:
    """Return the memory of the process itself, and its proportional set size."""
    found = dict(re.findall(r"^(\w+): +(\d+) kB$", Path(f"/proc/{process}/smaps_rollup").read_text(), re.MULTILINE))
    own = int(found["Private_Clean"]) + int(found["Private_Dirty"])
    return own / 1024, int(found["Pss"]) / 1024


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("--workers", type=int, default=5)
    count = parse_and_supervise(arguments).workers
    (address,) = free_addresses(1)
    os.environ["GERAFT_PLUGINS_OFF"] = "all"
    print(f"{'worker':<20} {'its own, MB':>12} {'PSS, MB':>9}")
    for name, more in (("without geraft", ""), ("attached", WITH_GERAFT.replace("ADDRESS", address))):
        with workers_of(SITE + more + UP, count) as workers:
            for process, owner in sorted(workers.items()):
                own, shared = megabytes(process)
                kind = "runs the node" if owner == str(process) else name
                print(f"{kind:<20} {own:>12.1f} {shared:>9.1f}", flush=True)


if __name__ == "__main__":
    main()
