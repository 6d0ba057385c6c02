"""geraft feed and kv watch, against a node in this process."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest
from click.testing import CliRunner, Result

from geraft import MemoryRepository, MemoryStorage, RaftNode, to_raft_app
from geraft.cli import main
from geraft.kv import KeyValueApp, commands
from geraft.testing.ports import free_addresses


@pytest.fixture
def node() -> Iterator[RaftNode]:
    (address,) = free_addresses(1)
    app = to_raft_app(KeyValueApp(), MemoryRepository())
    with RaftNode(app, MemoryStorage(), id="n1", bootstrap={"n1": address}) as node:
        yield node


def feed(node: RaftNode, *arguments: str) -> Result:
    return CliRunner().invoke(main, ["feed", *arguments, "--seeds", node.address, "--timeout", "30"])


@pytest.mark.slow
def test_feed_follow_continues_at_its_stored_position(node: RaftNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("geraft.feeds.feed.SAVE_SECONDS", 60.0)  # the limit for writing the position at the end
    node.apply(commands.put("a", b"1"), timeout_seconds=30.0)
    node.apply(b"\xff", timeout_seconds=30.0)
    first = feed(node, "follow", "--name", "copy", "--after", "0", "--idle", "0.5")
    assert first.exit_code == 0, first.output
    put, other = map(json.loads, first.output.splitlines())
    assert put["text"] == "put a 1" and put["index"] < other["index"] and other["base64"] == "/w=="
    node.apply(commands.delete("a"), timeout_seconds=30.0)
    again = feed(node, "follow", "--name", "copy", "--after", "0", "--idle", "0.5")
    assert [json.loads(line)["text"] for line in again.output.splitlines()] == ["delete a"]
    passing = feed(node, "follow", "--idle", "0.1")
    assert passing.exit_code == 0 and passing.output == ""

    shown = feed(node, "list").output
    assert shown.startswith("copy\tthe cluster\t"), "a feed without a name is not stored"
    assert len(shown.splitlines()) == 1
    (record,) = map(json.loads, feed(node, "list", "--json").output.splitlines())
    assert record["name"] == "copy" and record["lag_entries"] >= 0


def test_feed_drop_deletes_all_feeds_of_a_name(node: RaftNode) -> None:
    with node.feed("old", timeout_seconds=0.1) as own, node.feed("old", shared=True, timeout_seconds=0.1) as shared:
        assert list(own) == list(shared) == []
    assert len(node.status().feeds) == 2
    assert feed(node, "drop", "old").output == "dropped\n"
    assert node.status().feeds == ()
    missing = feed(node, "drop", "old")
    assert missing.exit_code == 1 and "there is no feed 'old'" in missing.output


@pytest.mark.slow
def test_kv_watch_continues_after_an_entry(node: RaftNode) -> None:
    node.apply(commands.put("user/a", b"1"), timeout_seconds=30.0)

    def watched(*options: str) -> Result:
        where = ["--seeds", node.address, "--timeout", "30", "--idle", "0.3"]
        return CliRunner().invoke(main, ["kv", "watch", "user/", *where, *options])

    assert watched().output == ""
    node.apply(commands.put("user/b", b"2"), timeout_seconds=30.0)
    node.apply(commands.put("other", b"3"), timeout_seconds=30.0)
    after = str(node.read_index())
    node.apply(commands.delete("user/a"), timeout_seconds=30.0)
    node.apply(commands.put("user/c", b"4"), timeout_seconds=30.0)
    assert watched("--after", after).output.splitlines() == ["user/c\t4", "user/a"]
    reported = [json.loads(line) for line in watched("--after", after, "--json").output.splitlines()]
    assert [(one["key"], one.get("value"), one.get("deleted", False)) for one in reported] == [
        ("user/c", "4", False),
        ("user/a", None, True),
    ]
    assert watched("--after", str(reported[-1]["after"])).output == "user/c\t4\n", (
        "the last entry may contain several changes, so it is read again"
    )
    behind = watched("--after", "1")
    assert behind.exit_code == 1 and "no longer available" in behind.output
