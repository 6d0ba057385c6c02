"""apply_many: each command has its answer, in order, on any node or client, and during leader changes."""

from __future__ import annotations

import sys
import threading
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).parent.parent / "feeds"))
from feed_nodes import cluster, single, words

from geraft import Client
from geraft.client import write_batches as many
from geraft.errors import CommandTooLarge, ConfigError, GeraftError, NodeStopped, Refused


@pytest.mark.slow
def test_apply_many_returns_one_answer_per_command_on_nodes_and_clients(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(many, "BATCH_COMMANDS_MAX", 30)
    with cluster(3) as nodes, ExitStack() as stack:
        addresses = [node.address for node in nodes]
        clients = [stack.enter_context(Client(addresses, exactly_once=once)) for once in (False, True)]
        written: list[bytes] = []
        for number, writer in enumerate([*nodes, *clients, stack.enter_context(nodes[1].session())]):
            sent = words(100, 100 * number)
            sent[50] = b"no"
            answers = writer.apply_many(sent, 60.0)
            refused = answers.pop(50)
            assert isinstance(refused, Refused) and str(refused) == "it says no"
            del sent[50]
            assert answers == [word.upper() for word in sent]
            written += sent
        assert nodes[0].read(b"", timeout_seconds=60.0).split() == written, "in the order of the list"


@pytest.mark.slow
def test_apply_many_applies_each_command_once_during_leader_changes() -> None:
    with cluster(3) as nodes, Client([node.address for node in nodes], exactly_once=True) as client:
        ended = threading.Event()

        def unsettle() -> None:
            for _ in range(10):  # on a busy machine, endless transfers would leave no time for the writes
                if ended.wait(0.3):
                    return
                for node in nodes:
                    if node.status().role == "leader":
                        with suppress(GeraftError):
                            node.transfer_leadership(timeout_seconds=30.0)

        other = threading.Thread(target=unsettle)
        other.start()
        try:
            sent = words(3000)
            answers = client.apply_many(sent, 100.0)
        finally:
            ended.set()
            other.join()
        assert answers == [word.upper() for word in sent]
        assert sorted(nodes[0].read(b"", timeout_seconds=60.0).split()) == sorted(sent)


def test_apply_many_rejects_invalid_commands_before_any_write() -> None:
    node = single()
    with pytest.raises(NodeStopped):
        node.apply_many([b"a"])
    with node:
        for wrong, error in (([b"a", "b"], ConfigError), ([b"a", b"x" * (65 << 20)], CommandTooLarge)):
            with pytest.raises(error):
                node.apply_many(wrong)  # type: ignore[arg-type]
        assert node.apply_many([]) == [] and node.apply_many(iter([b"a"]), 60.0) == [b"A"]
        assert node.read(b"", timeout_seconds=60.0) == b"a"


def test_first_command_may_be_empty() -> None:
    assert many.split_into_batches([b"", b"a"], 100) == [[b"", b"a"]]
