"""Generates one log, applies it to all replicas, and reports where they differ from the reference."""

from __future__ import annotations

import os
import pickle
import subprocess
import sys
import traceback
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple, Self

import geraft
from differential.entries import Difference, Entry, Finding, Machine
from differential.reference import Reference, Shares
from differential.replicas import InterruptedReplica, Replica, SparedReplica

LENGTH = 2000
"""Entries of a log. Many short logs cost less than a long one, as their states stay small."""


class Comparison(NamedTuple):
    """A log with the first difference of each replica."""

    log: list[Entry]
    findings: list[Finding]
    shares: Shares


class OtherProcess:
    """Applies logs in a process with another seed for Python's hashes. python: another interpreter for it."""

    def __init__(self, python: str = "") -> None:
        self._python = python
        self._process: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self._end()

    def begin(self, machine: Machine, log: list[Entry]) -> None:
        """Send the log, which the process then applies while this one continues."""
        if self._process is None:
            paths = [str(Path(file).resolve().parent.parent) for file in (geraft.__file__, __file__)]
            hash_seed = "2" if os.environ.get("PYTHONHASHSEED") == "1" else "1"
            self._process = subprocess.Popen(
                [self._python or sys.executable, "-P", "-c", f"from {__name__} import serve; serve()"],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                env={**os.environ, "PYTHONHASHSEED": hash_seed, "PYTHONPATH": os.pathsep.join(paths)},
            )
        assert self._process.stdin is not None
        with suppress(BrokenPipeError):  # findings() reports the end of the process
            pickle.dump((machine, log, not self._python), self._process.stdin)
            self._process.stdin.flush()

    def findings(self) -> list[Finding]:
        """Block until the process has applied the log."""
        assert self._process is not None and self._process.stdout is not None
        try:
            return list(pickle.load(self._process.stdout))
        except EOFError:
            code = self._process.wait()
            self._end()
            return [Finding("other process", 0, f"the process ended with code {code}")]

    def _end(self) -> None:
        if self._process is not None:
            with suppress(BrokenPipeError), self._process:
                self._process.kill()
            self._process = None


def serve() -> None:
    """Apply the logs that OtherProcess sends."""
    while sys.stdin.buffer.peek(1):
        machine, log, compares_messages = pickle.load(sys.stdin.buffer)
        replica = Replica(machine, log, compares_messages=compares_messages)
        pickle.dump(_run("other process", replica), sys.stdout.buffer)
        sys.stdout.buffer.flush()


def compare(machine: Machine, seed: int, level: int, other: OtherProcess, length: int = LENGTH) -> Comparison:
    """Generate the log of this seed and feature level, and apply it to all replicas."""
    reference = Reference(machine, seed, level, length)
    findings = _run("reference", reference)
    log = reference.log[:-1] if findings else reference.log  # no replica could apply the last entry
    findings += reference.findings
    other.begin(machine, log)
    findings += _run("interrupted", InterruptedReplica(machine, log, seed))
    findings += _run("without failed calls", SparedReplica(machine, log))
    for kind in machine.own_replicas:
        findings += _run(kind.__name__, kind(machine, log, seed))
    return Comparison(reference.log, findings + other.findings(), reference.shares)


def _run(name: str, replica: Replica) -> list[Finding]:
    try:
        with replica:
            replica.run()
    except Difference as difference:
        details = replica.history[-3:] if isinstance(replica, InterruptedReplica) else []
        if difference.__cause__ is not None:
            details += traceback.format_exception(difference.__cause__, limit=-4)
        return [Finding(name, difference.index, difference.description, "\n".join(map(str.rstrip, details)))]
    return []
