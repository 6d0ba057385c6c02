"""Upgrades a cluster of a released commit, node by node, while clients write and the leader moves. Nothing may be lost.

    python tests/integration/rolling_upgrades.py --runs 10 first 0.1.0 0.2.0 0.3.0

After each step all nodes have the same commands in the same order. At the end every acknowledged write is in the state
once, and none twice. Ends with 1 if any run fails. Needs a clone with its history.
"""

from __future__ import annotations

import argparse
import os
import random
import subprocess
import sys
import tarfile
import tempfile
import threading
import time
import tomllib
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from geraft.client import Client
from geraft.common.versions import FEATURE_LEVEL
from geraft.errors import GeraftError
from geraft.testing.cluster import free_addresses, wait_until

ROOT = Path(__file__).resolve().parents[2]
PROGRAMS = Path(__file__).resolve().parent / "programs"
COMMITS = tomllib.loads((ROOT / "tests" / "compat" / "releases.toml").read_text())
RELEASED = tuple(COMMITS)
"""The names of the releases, from the oldest to the newest."""
START_SECONDS = 60.0
STEP_SECONDS = 90.0
WRITES_PER_STEP = 30
"""Number of writes that must succeed for each writer during each step."""


def export(commit: str, directory: Path) -> Path:
    """Export the sources of a release or a commit into a new directory. Raises subprocess.CalledProcessError if this
    clone lacks it."""
    directory.mkdir(parents=True)
    archive = directory / "source.tar"
    command = ["git", "archive", "--output", str(archive), COMMITS.get(commit, commit), "geraft"]
    subprocess.run(command, cwd=ROOT, check=True, capture_output=True)
    with tarfile.open(archive) as packed:
        packed.extractall(directory / "source")
    return directory / "source"


def environment_of(source: Path) -> dict[str, str]:
    """Return the environment in which a process runs geraft from these sources, and finds the programs of the tests."""
    own = {name: value for name, value in os.environ.items() if not name.startswith("GERAFT_")}
    path = os.pathsep.join([str(source), str(PROGRAMS)])
    return {**own, "PYTHONPATH": path, "PYTHONSAFEPATH": "1", "GERAFT_PLUGINS_OFF": "all"}


class Node:
    """One `geraft serve` of any release."""

    def __init__(self, id: str, directory: Path, bootstrap: str, app: str = "journal:Journal") -> None:
        self.id = id
        self._app = app
        self.log_path = directory / f"{id}.log"
        self._directory = directory / id
        self._bootstrap = bootstrap
        self._process: subprocess.Popen[str] | None = None

    def start(self, source: Path, *settings: str) -> None:
        """Start it with the geraft of these sources, and block until it is ready."""
        options = ["--id", self.id, "--data-dir", str(self._directory), "--bootstrap", self._bootstrap]
        options += ["--app", self._app, "--log-level", "info"]
        options += [part for setting in settings for part in ("--set", setting)]
        with self.log_path.open("a") as log:
            self._process = subprocess.Popen(
                [sys.executable, "-m", "geraft", "serve", *options],
                env=environment_of(source),
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
            )
        assert self._process.stdout is not None
        late = threading.Timer(START_SECONDS, self._process.kill)
        late.start()
        line = self._process.stdout.readline()
        late.cancel()
        assert "ready" in line, f"{self.id} did not start: {self.log_path.read_text()[-2000:]}"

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
    """Three nodes, and the steps of an upgrade. old, new: sources of two releases."""

    def __init__(self, directory: Path, old: Path, new: Path, seed: int) -> None:
        self.old, self.new = old, new
        self.members = dict(zip(("n1", "n2", "n3"), free_addresses(3), strict=True))
        self.seeds = ",".join(self.members.values())
        bootstrap = ",".join(f"{id}={address}" for id, address in self.members.items())
        self.nodes = {id: Node(id, directory, bootstrap) for id in self.members}
        self.writers: list[Writer] = []
        self.client = Client(self.seeds, timeout_seconds=30.0)
        self._chance = random.Random(seed)
        self._checks = 0

    def begin(self) -> None:
        """Start the old release, and writers of both."""
        threads = [threading.Thread(target=node.start, args=(self.old,)) for node in self.nodes.values()]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        wait_until("the old release has a leader", lambda: self.client.cluster_info().leader_id, 60)
        for release, source in (("old", self.old), ("new", self.new)):
            for kind in ("once", "plain"):
                self.writers.append(Writer(f"{release}-{kind}", kind, source, self.seeds))

    def replace(self, id: str, source: Path, *settings: str) -> None:
        """Restart one node with another release, and check that all writers continue."""
        self.nodes[id].stop()
        self.nodes[id].start(source, *settings)
        self.go_on(f"{id} was replaced")

    def lead(self, id: str) -> None:
        """Transfer leadership to that node. Some releases may refuse for a moment."""

        def leads() -> bool:
            with suppress(GeraftError):
                if self.client.cluster_info().leader_id != id:
                    self.client.transfer_leadership(id, timeout_seconds=10.0)
            return self.client.cluster_info().leader_id == id

        wait_until(f"{id} leads", leads, STEP_SECONDS)
        self.go_on(f"{id} leads")

    def move_leader(self) -> None:
        """Transfer leadership several times, in random order."""
        for id in self._chance.sample(sorted(self.members), 2):
            self.lead(id)

    def go_on(self, after: str) -> None:
        before = {writer.name: writer.done for writer in self.writers}
        for writer in self.writers:
            wait_until(
                f"{writer.name} writes after {after}",
                lambda writer=writer: writer.done >= before[writer.name] + WRITES_PER_STEP,  # type: ignore[misc]
                STEP_SECONDS,
            )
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

    def finish(self) -> dict[str, int]:
        """Stop the writers and check each of their writes. Returns how many were acknowledged."""
        for writer in self.writers:
            writer.end()
        self.compare("the writers have ended")
        faults = []
        for id, address in self.members.items():
            found = Counter(self.client.read(b"all", "stale", address=address).decode().split("\n"))
            faults += [f"{id}: {fault}" for writer in self.writers for fault in writer.faults(found)]
        assert not faults, f"{len(faults)} faults: {'; '.join(faults[:5])}"
        return {writer.name: writer.done for writer in self.writers}

    def wait_for_level(self, level: int) -> None:
        """Block until all nodes have the feature level."""
        for id, address in self.members.items():
            wait_until(
                f"{id} has feature level {level}",
                lambda address=address: self.client.status(address).feature_level == level,  # type: ignore[misc]
            )

    def end(self) -> None:
        for writer in self.writers:
            writer.end()
        self.client.close()
        for node in self.nodes.values():
            node.kill()


@contextmanager
def upgrading(directory: Path, old: Path, new: Path, seed: int) -> Iterator[Upgrade]:
    """A cluster of the old release, under load."""
    upgrade = Upgrade(directory, old, new, seed)
    try:
        upgrade.begin()
        yield upgrade
    finally:
        upgrade.end()


def roll(directory: Path, old: Path, seed: int) -> dict[str, int]:
    """Run one rolling upgrade, with the leader on each of the two releases for a while. Returns the number of
    writes."""
    chance = random.Random(seed)
    with upgrading(directory, old, ROOT, seed) as upgrade:
        for id in chance.sample(sorted(upgrade.members), 3):
            upgrade.replace(id, ROOT)
            upgrade.move_leader()
        upgrade.wait_for_level(FEATURE_LEVEL)
        upgrade.go_on("the feature level was raised")
        return upgrade.finish()


def there_and_back(directory: Path, old: Path, seed: int) -> dict[str, int]:
    """Run an upgrade with the feature level of the old release held, and then a downgrade of each node."""
    with upgrading(directory, old, ROOT, seed) as upgrade:
        status = wait_until("a node reports its status", upgrade.client.status, STEP_SECONDS)
        level = max(status.feature_level_supported, 1)  # 0.1.0 does not report it
        for id in upgrade.members:
            upgrade.replace(id, ROOT, f"feature_level_max={level}")
        upgrade.move_leader()
        upgrade.wait_for_level(level)
        for id in upgrade.members:
            upgrade.replace(id, old)
            upgrade.move_leader()
        return upgrade.finish()


STORIES: dict[str, Callable[[Path, Path, int], dict[str, int]]] = {"roll": roll, "back": there_and_back}


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("commits", nargs="*", default=RELEASED, help="releases or commits to upgrade from")
    parser.add_argument("--runs", type=int, default=10, help="of each commit")
    parser.add_argument("--seed", type=int, default=1, help="of the first run")
    parser.add_argument("--story", choices=STORIES, default="roll", help="back: go back to the commit as well")
    chosen = parser.parse_args()
    failed = 0
    with ExitStack() as stack:
        base = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="geraft-upgrades-")))
        for commit in chosen.commits:
            old = export(commit, base / commit)
            for seed in range(chosen.seed, chosen.seed + chosen.runs):
                directory = base / f"{commit}-{seed}"
                directory.mkdir()
                began = time.monotonic()
                try:
                    result = f"nothing lost or doubled of {STORIES[chosen.story](directory, old, seed)}"
                except Exception as error:
                    failed += 1
                    kept = Path(tempfile.mkdtemp(prefix=f"geraft-{commit}-{seed}-"))
                    directory.rename(kept / "nodes")
                    result = f"FAILED: {type(error).__name__}: {error}; the nodes' files are in {kept}"
                print(f"{commit} seed {seed}: {result} ({time.monotonic() - began:.0f} s)", flush=True)
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main())
