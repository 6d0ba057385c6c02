"""Several processes open one directory by geraft.open, and the owner is killed repeatedly."""

from __future__ import annotations

import json
import os
import signal
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from host_processes import PrintingProgram

from geraft.client import Client
from geraft.errors import NothingHappened
from geraft.testing.cluster import free_addresses, wait_until

sys.path.insert(0, str(Path(__file__).parent / "programs"))

from opener import Tally

pytestmark = pytest.mark.slow

KILLS = 3


class Opener(PrintingProgram):
    """A process that has opened the directory of a node and writes."""

    def __init__(self, directory: Path, id: str, members: dict[str, str], name: str) -> None:
        super().__init__("opener.py", directory, id, json.dumps(members), name)

    @property
    def added(self) -> list[str]:
        return [line for line in list(self.lines) if line != "opened" and not line.startswith("failed")]


@pytest.mark.parametrize("size", [pytest.param(1, marks=pytest.mark.interpreter), 3], ids=["alone", "one-of-three"])
def test_another_process_takes_the_node_over_when_its_owner_is_killed(tmp_path: Path, size: int) -> None:
    """No acknowledged write is lost, none is applied twice, and no call fails."""
    ids = [f"n{number + 1}" for number in range(size)]
    members = dict(zip(ids, free_addresses(size), strict=True))
    with ExitStack() as stack, Client(list(members.values()), timeout_seconds=30.0) as client:
        others = [stack.enter_context(Opener(tmp_path / id, id, members, id)) for id in ids[1:]]
        openers = [stack.enter_context(Opener(tmp_path / "n1", "n1", members, f"first{each}")) for each in range(3)]

        def owner(*gone: int) -> int:
            """Return the process that runs n1, as soon as it is none of these."""
            found = 0

            def somebody() -> bool:
                nonlocal found
                try:
                    found = client.status(members["n1"]).process_id
                except NothingHappened:
                    return False
                return found not in gone

            wait_until("a process runs the node", somebody, 60.0)
            return found

        def wait_until_all_write() -> None:
            before = {each: len(each.added) for each in living()}
            wait_until("all of them write", lambda: all(len(each.added) > before[each] for each in before), 60.0)

        def living() -> list[Opener]:
            return [each for each in openers + others if each.process.poll() is None]

        killed = [0]
        for turn in range(KILLS):
            wait_until_all_write()
            killed.append(owner(*killed))
            assert killed[-1] in [each.process.pid for each in openers], "one of those that opened the directory"
            os.kill(killed[-1], signal.SIGKILL)
            wait_until("it is dead", lambda: killed[-1] not in [each.process.pid for each in living()])
            count = sum(len(each.added) for each in living())
            wait_until(
                "the others continue to write",
                lambda count=count: sum(len(each.added) for each in living()) > count,
                60.0,
            )
            if size == 1:
                assert owner() not in killed
            openers.append(stack.enter_context(Opener(tmp_path / "n1", "n1", members, f"later{turn}")))
        wait_until_all_write()
        tally = Tally.over(client)
        for each in openers + others:
            assert not [line for line in each.lines if line.startswith("failed")]
        acknowledged = {name for each in openers + others for name in each.added}
        assert acknowledged <= set(tally.names())
        assert tally.repeated() == {}
        for each in living():  # all at once, because a write of the last node would wait 30 s for a majority
            each.ask_to_end()
