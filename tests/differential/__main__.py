"""Apply generated logs to several replicas of each state machine, and print where they differ.

Each seed gives one log for each feature level, and one in which the level rises. Exits with 1 if a replica differs.
"""

from __future__ import annotations

import argparse
import faulthandler
import itertools
import platform
import sqlite3
import sys
import time
from collections import Counter, defaultdict
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

import geraft
from differential.comparison import LENGTH, Comparison, OtherProcess, compare
from differential.entries import Machine, describe
from differential.machines import MACHINES
from differential.reference import LEVELS, RISING, Shares

LEVEL_NAMES = {"rising" if level == RISING else str(level): level for level in LEVELS}


def run(machine: Machine, arguments: argparse.Namespace, other: OtherProcess) -> int:
    """Compare logs until they have the requested number of entries; return the number of logs with differences."""
    entries = differing = 0
    shares: Shares = defaultdict(Counter)
    began = time.monotonic()
    for seed in itertools.count(arguments.seed):
        for level in arguments.level or LEVEL_NAMES:
            if arguments.verbose:
                print(f"{machine.name}: seed {seed}, level {level}", flush=True)
            comparison = compare(machine, seed, LEVEL_NAMES[level], other, arguments.length)
            entries += len(comparison.log)
            for label, counts in comparison.shares.items():
                shares[label] += counts
            if comparison.findings:
                differing += 1
                print(f"DIFFERENCE: {machine.name} --seed {seed} --level {level} --length {arguments.length}")
                print_findings(comparison, arguments.before)
        if entries >= arguments.entries:
            break
    for label, counts in sorted(shares.items() if arguments.shares else ()):
        parts = ", ".join(f"{counts[kind] / counts.total():4.0%} {kind}" for kind in ("refused", "empty", "effective"))
        print(f"  {label:30} {counts.total():7} calls: {parts}")
    print(
        f"{machine.name}: seeds {arguments.seed} to {seed}, entries {entries}, logs with differences {differing},"
        f" {entries / (time.monotonic() - began):.0f} entries/s",
        flush=True,
    )
    return differing


def print_findings(comparison: Comparison, entries_before: int) -> None:
    for finding in comparison.findings:
        print(f"  {finding.replica}, entry {finding.index}: {finding.description}")
        for line in finding.details.splitlines():
            print(f"    {line}")
        for entry in comparison.log[max(finding.index - 1 - entries_before, 0) : finding.index]:
            if entry.command is not None:
                print(f"    {entry.index} (level {entry.level}): {describe(entry)}")
    sys.stdout.flush()


def main() -> int:
    parser = argparse.ArgumentParser(prog="python tests/differential", description=__doc__)
    parser.add_argument("machines", nargs="*", metavar="MACHINE", help=f"{', '.join(MACHINES)}; by default all")
    parser.add_argument("--entries", type=int, default=1, help="for each machine; by default those of one seed")
    parser.add_argument("--seed", type=int, default=1, help="the first seed")
    parser.add_argument("--level", action="append", choices=list(LEVEL_NAMES), help="only these; may be repeated")
    parser.add_argument("--length", type=int, default=LENGTH, help="entries of one log")
    parser.add_argument("--before", type=int, default=0, help="print this many entries before each difference")
    parser.add_argument("--other-python", default="", help="the interpreter of the replica in another process")
    parser.add_argument("--shares", action="store_true", help="print the share of refused calls of each command")
    parser.add_argument("--verbose", action="store_true", help="print each seed before it runs")
    arguments = parser.parse_args()
    if unknown := [name for name in arguments.machines if name not in MACHINES]:
        parser.error(f"there is no machine {unknown[0]}: choose from {', '.join(MACHINES)}")
    faulthandler.enable()
    print(
        f"geraft {geraft.__version__}, Python {platform.python_version()}, SQLite {sqlite3.sqlite_version}", flush=True
    )
    with OtherProcess(arguments.other_python) as other:
        differing = [run(MACHINES[name], arguments, other) for name in arguments.machines or MACHINES]
    return 1 if any(differing) else 0


if __name__ == "__main__":
    sys.exit(main())
