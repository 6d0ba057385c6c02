"""Three `geraft serve` processes, each with its own release, and clients that write to them. Needs the git history."""

from __future__ import annotations

import os
import subprocess
import sys
import tarfile
import threading
import tomllib
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from geraft import Client, NodeStatus
from geraft.errors import GeraftError
from geraft.testing.cluster import free_addresses, wait_until

ROOT = Path(__file__).resolve().parents[2]
PROGRAMS = Path(__file__).resolve().parent / "programs"
COMMITS = tomllib.loads((ROOT / "tests" / "compat" / "releases.toml").read_text())
IDS = ("n1", "n2", "n3")
START_SECONDS = 60.0
STEP_SECONDS = 90.0
WRITES_PER_STEP = 10
"""Number of writes that must succeed for each writer during each step."""


def export(release: str, directory: Path) -> Path:
    """Export the sources of a release into a new directory. Raises CalledProcessError if this clone lacks them."""
    directory.mkdir(parents=True)
    archive = directory / "source.tar"
    command = ["git", "archive", "--output", str(archive), COMMITS[release], "geraft", "plugins/geraft-django"]
    subprocess.run(command, cwd=ROOT, check=True, capture_output=True)
    with tarfile.open(archive) as packed:
        packed.extractall(directory / "source")
    return directory / "source"


def environment_of(source: Path) -> dict[str, str]:
    """Return the environment in which a process runs geraft from these sources, and finds the programs of the tests."""
    own = {name: value for name, value in os.environ.items() if not name.startswith("GERAFT_")}
    path = os.pathsep.join([str(source), str(source / "plugins" / "geraft-django"), str(PROGRAMS)])
    return {**own, "PYTHONPATH": path, "PYTHONSAFEPATH": "1", "GERAFT_PLUGINS_OFF": "all"}


class Node:
    """One `geraft serve` of any release."""

    def __init__(self, id: str, directory: Path, bootstrap: str, app: str) -> None:
        self.id = id
        self.variables: dict[str, str] = {}
        self._app = app
        self.log_path = directory / f"{id}.log"
        self._directory = directory / id
        self._bootstrap = bootstrap
        self._process: subprocess.Popen[str] | None = None

    def launch(self, source: Path, *settings: str) -> subprocess.Popen[str]:
        """Start it with the geraft of these sources, and an empty log file."""
        self.kill()
        options = ["--id", self.id, "--data-dir", str(self._directory), "--bootstrap", self._bootstrap]
        options += ["--app", self._app, "--log-level", "info"]
        options += [part for setting in settings for part in ("--set", setting)]
        with self.log_path.open("w") as log:
            self._process = subprocess.Popen(
                [sys.executable, "-m", "geraft", "serve", *options],
                env=environment_of(source) | self.variables,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
            )
        return self._process

    def start(self, source: Path, *settings: str) -> None:
        """Launch it, and block until it is ready."""
        process = self.launch(source, *settings)
        assert process.stdout is not None
        late = threading.Timer(START_SECONDS, process.kill)
        late.start()
        line = process.stdout.readline()
        late.cancel()
        assert "ready" in line, f"{self.id} did not start: {self.log_path.read_text()[-2000:]}"

    def failure(self, source: Path, *settings: str) -> str:
        """Launch it, wait until it has failed, and return its log."""
        assert self.launch(source, *settings).wait(STEP_SECONDS) > 0
        return self.log_path.read_text()

    def stop(self) -> None:
        """Stop it, which transfers leadership."""
        if self._process is not None and self._process.poll() is None:
            self._process.terminate()
            self._process.wait(START_SECONDS)

    def kill(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            if self._process.stdout is not None:
                self._process.stdout.close()


class Writer:
    """A client process that writes numbered commands."""

    def __init__(self, name: str, kind: str, source: Path, seeds: str) -> None:
        self.name = name
        self.outcomes: dict[int, str] = {}
        self._process = subprocess.Popen(
            [sys.executable, str(PROGRAMS / "journal_writer.py"), name, kind, seeds],
            env=environment_of(source),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            number, _, outcome = line.strip().partition(" ")
            self.outcomes[int(number)] = outcome

    @property
    def done(self) -> int:
        return sum(outcome == "done" for outcome in list(self.outcomes.values()))

    def end(self) -> None:
        """Stop it after its present write."""
        if self._process.poll() is None and self._process.stdin is not None:
            self._process.stdin.close()
            try:
                self._process.wait(60)
            except subprocess.TimeoutExpired:
                self._process.kill()
                self._process.wait()
        self._reader.join(10)

    def faults(self, found: Counter[str]) -> Iterator[str]:
        """Return the faults in its writes. found: number of occurrences of each command in the state."""
        for number, outcome in self.outcomes.items():
            count = found[f"{self.name} {number}"]
            if outcome == "done" and count != 1:
                yield f"{self.name} {number} was acknowledged, and occurs {count} times"
            elif outcome.startswith("not") and count:
                yield f"{self.name} {number} did not happen ({outcome}), and occurs {count} times"
            elif count > 1:
                yield f"{self.name} {number} ({outcome}) occurs {count} times"


class Upgrade:
    """Three nodes, their writers, and the steps of an upgrade."""

    def __init__(self, directory: Path, app: str = "journal:Journal") -> None:
        self.members = dict(zip(IDS, free_addresses(len(IDS)), strict=True))
        self.seeds = ",".join(self.members.values())
        bootstrap = ",".join(f"{id}={address}" for id, address in self.members.items())
        self.nodes = {id: Node(id, directory, bootstrap, app) for id in self.members}
        self.client = Client(self.seeds, timeout_seconds=30.0)
        self._writers: list[Writer] = []
        self._running_writers: list[Writer] = []
        self._checks = 0

    def start(self, source: Path, *settings: str, ids: Sequence[str] = IDS) -> None:
        """Start these nodes at the same time."""
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda id: self.nodes[id].start(source, *settings), ids))

    def start_writers(self, source: Path, kinds: Sequence[str] = ("once", "plain")) -> None:
        for kind in kinds:
            self._writers.append(Writer(f"{kind}-{len(self._writers)}", kind, source, self.seeds))
            self._running_writers.append(self._writers[-1])

    def end_writers(self) -> None:
        while self._running_writers:
            self._running_writers.pop().end()

    def status(self, id: str) -> NodeStatus:
        return self.client.status(self.members[id])

    def commands_of(self, id: str) -> list[str]:
        """Return the commands that this node has applied."""
        return self.client.read(b"all", "stale", address=self.members[id]).decode().split("\n")

    def replace(self, id: str, source: Path, *settings: str) -> None:
        """Restart one node with another release, and check that all writers continue."""
        self.nodes[id].stop()
        self.nodes[id].start(source, *settings)
        self.go_on(f"{id} was replaced")

    def lead(self, id: str) -> None:
        """Transfer leadership to that node."""

        def leads() -> bool:
            with suppress(GeraftError):
                if self.client.cluster_info().leader_id != id:
                    self.client.transfer_leadership(id, timeout_seconds=10.0)
            return self.client.cluster_info().leader_id == id

        wait_until(f"{id} leads", leads, STEP_SECONDS)

    def wait_for_writes(self) -> None:
        goals = {writer: writer.done + WRITES_PER_STEP for writer in self._running_writers}
        wait_until("all writers write", lambda: all(one.done >= goal for one, goal in goals.items()), STEP_SECONDS)

    def go_on(self, after: str) -> None:
        self.wait_for_writes()
        self.compare(after)

    def compare(self, after: str) -> None:
        """Check that all nodes have the same commands in the same order."""
        self._checks += 1
        name = f"check-{self._checks}"
        wait_until("the check is written", lambda: self.client.apply(name.encode()), STEP_SECONDS)

        def of(address: str) -> bytes:
            return self.client.read(f"upto {name}".encode(), "stale", address=address)

        held = {
            id: wait_until(f"{id} comes as far as {name}", lambda address=address: of(address), STEP_SECONDS)  # type: ignore[misc]
            for id, address in self.members.items()
        }
        assert len(set(held.values())) == 1, f"the states differ after {after}: {held}"

    def finish(self) -> None:
        """Stop the writers, and check each of their writes on each node."""
        self.end_writers()
        self.compare("the writers have ended")
        faults = []
        for id in IDS:
            found = Counter(self.commands_of(id))
            faults += [f"{id}: {fault}" for writer in self._writers for fault in writer.faults(found)]
        assert not faults, f"{len(faults)} faults: {'; '.join(faults[:5])}"
        assert all(writer.done for writer in self._writers)

    def wait_for_level(self, level: int, ids: Sequence[str] = IDS) -> None:
        wait_until(f"level {level}", lambda: all(self.status(id).feature_level == level for id in ids), STEP_SECONDS)

    def close(self) -> None:
        self.end_writers()
        self.client.close()
        for node in self.nodes.values():
            node.kill()
