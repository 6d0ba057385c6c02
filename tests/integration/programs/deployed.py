"""Opens a directory with the class of one release of a site, and evaluates each line of its input.

deployed.py DIRECTORY ADDRESS RELEASE [USER]

Prints the result or the error of each line. The user has no other group than that of the directory. The variable
OPTIONS holds further arguments of geraft.open as JSON.
"""

from __future__ import annotations

import json
import os
import sys
from dataclasses import dataclass

if os.environ.get("PATCHED"):
    from gevent import monkey

    monkey.patch_all()

import threading

import geraft
from geraft.errors import GeraftError

directory, address, release, *user = sys.argv[1:]


class Old(geraft.ReplicatedObject, name="Bank"):
    def __init__(self) -> None:
        self.cents = 0

    @geraft.command
    def deposit(self, cents: int) -> int:
        self.last_deposit = cents  # may be a Cheque, without which a process can't apply the outcome
        self.cents += cents
        return self.cents

    @geraft.query
    def balance(self) -> int:
        return self.cents


class New(Old, name="Bank"):
    @geraft.command
    def withdraw(self, cents: int) -> int:
        self.cents -= cents
        return self.cents

    @geraft.query
    def is_empty(self) -> bool:
        return not self.cents


class Other(Old, name="Bank"):
    @geraft.command
    def close_account(self) -> None:
        self.cents = 0


class Edited(Old, name="Bank"):
    def __init__(self) -> None:
        self.renamed_cents = 0


@dataclass
class Cheque:
    cents: int

    def __radd__(self, other: int) -> int:
        return other + self.cents


Importing = Old
"""The old class in a process that has imported more types."""

if release in ("New", "Importing"):
    geraft.register_type(Cheque)


class Depositor(threading.Thread):
    """Deposits one cent after the other, each exactly once, until it is ended."""

    def __init__(self) -> None:
        super().__init__(daemon=True)
        self.count, self.is_ending, self.errors = 0, False, list[str]()
        self.start()

    def run(self) -> None:
        once = bank.with_options(exactly_once=True, timeout_seconds=30.0)
        while not self.is_ending:
            try:
                once.deposit(1)
                self.count += 1
            except GeraftError as error:
                self.errors.append(repr(error))

    def end(self) -> object:
        self.is_ending = True
        self.join()
        return self.errors or self.count


if user:
    os.setgroups([os.stat(directory).st_gid])
    os.setgid(int(user[0]))
    os.setuid(int(user[0]))
names = dict(globals())
try:
    options = {"id": "n1", "members": {"n1": address}, **json.loads(os.environ["OPTIONS"])}
    bank = geraft.open(directory, globals()[release], **options)
except GeraftError as error:
    print(f"{type(error).__name__}: {error}", flush=True)
    sys.exit()
with bank:
    names["bank"] = bank
    print("opened", flush=True)
    read_line = sys.stdin.readline
    if os.environ.get("PATCHED"):
        from gevent.fileobject import FileObjectPosix

        read_line = FileObjectPosix(0, "r").readline
    while line := read_line():
        try:
            print(eval(line, names), flush=True)
        except GeraftError as error:
            print(f"{type(error).__name__}: {error}", flush=True)
