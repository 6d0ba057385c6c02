"""The key-value app: answers, refused commands, lists during writes, and snapshots."""

from __future__ import annotations

import random
import sys
import threading

import pytest
from google.protobuf.message import DecodeError
from hypothesis import given
from hypothesis import strategies as st

from geraft import to_raft_app
from geraft.kv import (
    CommandReply,
    KeyValueApp,
    compare_and_set,
    decode_command_reply,
    decode_pairs,
    decode_value,
    delete,
    get,
    list_pairs,
    put,
)
from geraft.kv.commands import describe_command
from geraft.pb import kv_pb2 as pb
from geraft.replicated.background_work import BackgroundWork
from geraft.replicated.layered_dict import LayeredDict

pytestmark = pytest.mark.slow


def write(app: KeyValueApp, command: bytes) -> CommandReply:
    return decode_command_reply(app.process_write(command, 1))


def value_of(app: KeyValueApp, key: str) -> bytes | None:
    return decode_value(app.process_read(get(key)))


def pairs_of(app: KeyValueApp, prefix: str = "", limit: int = 0, after: str | None = None) -> list[tuple[str, bytes]]:
    return decode_pairs(app.process_read(list_pairs(prefix, limit, after)))


def test_put_returns_whether_the_key_existed() -> None:
    app = KeyValueApp()
    assert write(app, put("a", b"1")) == CommandReply(done=False)
    assert write(app, put("a", b"2")) == CommandReply(done=True)
    assert value_of(app, "a") == b"2"


def test_empty_keys_and_values_are_valid() -> None:
    app = KeyValueApp()
    write(app, put("", b""))
    assert value_of(app, "") == b""
    assert value_of(app, "other") is None
    assert write(app, delete("")) == CommandReply(done=True)


def test_delete_returns_whether_the_key_existed() -> None:
    app = KeyValueApp()
    write(app, put("a", b"1"))
    assert write(app, delete("a")) == CommandReply(done=True)
    assert write(app, delete("a")) == CommandReply(done=False)
    assert value_of(app, "a") is None


def test_compare_and_set_requires_the_expected_value() -> None:
    app = KeyValueApp()
    assert write(app, compare_and_set("a", b"", b"no")) == CommandReply(done=False)
    assert write(app, compare_and_set("a", None, b"1")) == CommandReply(done=True)
    assert write(app, compare_and_set("a", None, b"no")) == CommandReply(done=False)
    assert write(app, compare_and_set("a", b"no", b"no")) == CommandReply(done=False)
    assert write(app, compare_and_set("a", b"1", b"2")) == CommandReply(done=True)
    assert value_of(app, "a") == b"2"


@pytest.mark.parametrize(
    "command",
    [b"", b"\xff\xff", b"\x0a\x05abc", b"\x0a\x03\x0a\x01\xff"],
    ids=["empty", "noise", "cut off", "not UTF-8"],
)
def test_invalid_command_is_refused_and_changes_nothing(command: bytes, caplog: pytest.LogCaptureFixture) -> None:
    app = KeyValueApp()
    write(app, put("a", b"1"))
    assert not caplog.messages
    reply = write(app, command)
    assert write(app, command) == reply
    (reported,) = caplog.messages
    assert "left out, as it is none of the key-value store" in reported
    assert not reply.done
    assert reply.refused
    assert pairs_of(app) == [("a", b"1")]


@given(command=st.binary(max_size=40))
def test_no_bytes_make_process_write_raise(command: bytes) -> None:
    write(KeyValueApp(), command)


def test_invalid_query_raises() -> None:
    for query in (b"", b"\xff\xff"):
        with pytest.raises(ValueError, match="quer"):
            KeyValueApp().process_read(query)


@given(
    keys=st.sets(st.text(alphabet="abé𝄞", max_size=4)),
    prefix=st.text(alphabet="abé𝄞", max_size=2),
    limit=st.integers(0, 5),
    after=st.none() | st.text(alphabet="abé𝄞", max_size=3),
)
def test_list_returns_sorted_keys_with_the_prefix(keys: set[str], prefix: str, limit: int, after: str | None) -> None:
    app = KeyValueApp()
    for key in keys:
        write(app, put(key, key.encode()))
    expected = sorted(key for key in keys if key.startswith(prefix) and (after is None or key > after))
    assert pairs_of(app, prefix, limit, after) == [
        (key, key.encode()) for key in (expected[:limit] if limit else expected)
    ]


def test_list_reflects_added_and_deleted_keys() -> None:
    app = KeyValueApp()
    write(app, put("b", b""))
    assert pairs_of(app) == [("b", b"")]
    write(app, compare_and_set("a", None, b"1"))
    assert pairs_of(app) == [("a", b"1"), ("b", b"")]
    write(app, delete("b"))
    assert pairs_of(app) == [("a", b"1")]
    app.restore(None)
    assert pairs_of(app) == []


def test_list_during_writes_is_consistent() -> None:
    """One thread moves a number through many keys, in order, and adds keys. Every list must be consistent."""
    app = KeyValueApp()
    stop = threading.Event()

    def write_on() -> None:
        round_ = 0
        while not stop.is_set():
            round_ += 1
            for key in range(200):
                write(app, put(f"key-{key:03}", b"%d" % round_))
            write(app, put(f"new-{round_ % 500}", b""))
            write(app, delete(f"new-{(round_ + 250) % 500}"))

    thread = threading.Thread(target=write_on)
    usual = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)  # threads alternate so often that a list without its lock would fail
    thread.start()
    try:
        for _ in range(300):
            rounds = [int(value) for _, value in pairs_of(app, "key-")]
            assert rounds == sorted(rounds, reverse=True), "a later key was written before an earlier one"
    finally:
        stop.set()
        thread.join()
        sys.setswitchinterval(usual)


def test_equal_states_have_equal_snapshots() -> None:
    first, second = KeyValueApp(), KeyValueApp()
    write(first, put("a", b"1"))
    write(first, put("b", b"2"))
    write(second, put("b", b"2"))
    write(second, put("a", b"1"))
    assert first.snapshot() == second.snapshot()
    third = KeyValueApp()
    write(third, put("old", b""))
    third.restore(first.snapshot())
    assert pairs_of(third) == [("a", b"1"), ("b", b"2")]


def test_snapshot_excludes_writes_after_its_start(monkeypatch: pytest.MonkeyPatch) -> None:
    """So writes need not wait until a large state is encoded. Portions must give the same bytes as the whole."""
    app = KeyValueApp()
    for number in range(25):
        app.process_write(put(f"k{number * 7 % 25:02}", b"%d" % number), number)
    before = app.snapshot()
    monkeypatch.setattr("geraft.kv.snapshots.ENCODED_AT_A_TIME", 4)
    monkeypatch.setattr("geraft.kv.sorting.SORTED_AT_A_TIME", 3)
    make = app.begin_snapshot()
    app.process_write(put("k01", b"later"), 26)
    app.process_write(delete("k02"), 27)
    assert b"".join(make()) == before != app.snapshot()
    assert [pair.key for pair in pb.Snapshot.FromString(before).pairs] == [f"k{number:02}" for number in range(25)]


def test_snapshots_equal_the_state_of_their_entries(monkeypatch: pytest.MonkeyPatch) -> None:
    """Whatever is written while they are made, in whichever order they are read, and if some never are."""
    rng = random.Random(1)
    app, same = KeyValueApp(), KeyValueApp()

    def write_some() -> None:
        for _ in range(rng.randrange(5)):
            key, value = f"k{rng.randrange(30)}", b"%d" % rng.randrange(3)
            command = rng.choice([put(key, value), put(key, value), delete(key), compare_and_set(key, b"1", value)])
            assert write(app, command) == write(same, command)
        assert pairs_of(app) == pairs_of(same)

    class WritingWork(BackgroundWork):
        def pause_if_due(self) -> None:
            write_some()

    monkeypatch.setattr("geraft.kv.sorting.SORTED_AT_A_TIME", 3)
    monkeypatch.setattr("geraft.kv.snapshots.ENCODED_AT_A_TIME", 2)
    monkeypatch.setattr("geraft.kv.app.CHANGES_MERGED_AT_ONCE", 2)
    monkeypatch.setattr("geraft.kv.snapshots.BackgroundWork", WritingWork)
    monkeypatch.setattr("geraft.kv.app.BackgroundWork", WritingWork)
    for round in range(60):
        write_some()
        if round % 2:
            assert app.state_hash(0, False) == same.state_hash(0, True)
        begun = [(app.begin_snapshot(), dict(pairs_of(same)))]
        if round % 5 == 0:
            write_some()
            begun.append((app.begin_snapshot(), dict(pairs_of(same))))
        for make, expected in rng.sample(begun, rng.randint(1, len(begun))):
            pieces = iter(make())
            if round % 7 == 0:
                next(pieces)
                continue  # it can't be stored, for example
            made = pb.Snapshot.FromString(b"".join(pieces))
            assert {pair.key: pair.value for pair in made.pairs} == expected
        assert app.state_hash(0, False) == same.state_hash(0, True)


def test_snapshot_begins_without_a_copy() -> None:
    """Writes wait for the beginning, so it must not take longer for a larger state."""
    app = KeyValueApp()
    for number in range(3000):
        write(app, put(f"k{number}", b""))
    values = app._values
    make = app.begin_snapshot()
    write(app, put("k1", b"later"))
    assert isinstance(app._values, LayeredDict) and app._values.frozen is values
    assert values["k1"] == b""
    assert len(b"".join(make())) > 0
    assert app._values is values and values["k1"] == b"later"


def test_large_values_are_encoded_in_small_portions() -> None:
    """Encoding a thousand values of 64 KiB at once would block the node's threads for most of a second."""
    app = KeyValueApp()
    for number in range(50):
        app.process_write(put(f"k{number:02}", bytes(64 * 1024)), number)
    pieces = [len(piece) for piece in app.begin_snapshot()()]
    assert max(pieces) < 300 * 1024
    assert sum(pieces) == len(app.snapshot())


def test_subclass_can_extend_the_snapshot() -> None:
    class Counting(KeyValueApp):
        def snapshot(self) -> bytes:
            return b"more" + super().snapshot()

    app = Counting()
    app.process_write(put("a", b"1"), 1)
    adapted = to_raft_app(app)
    adapted.keep_beside("")
    store = adapted.copy_snapshot(1)
    assert store is not None
    store()
    assert b"".join(adapted.open_snapshot(1)) == b"more" + KeyValueApp.snapshot(app)


def test_snapshot_detects_a_value_changed_outside_of_commands() -> None:
    """The incremental hash does not include such a change, so the next hash is computed from all values."""
    app, sound = KeyValueApp(), KeyValueApp()
    for each in (app, sound):
        each.process_write(put("a", b"1"), 1)
        each.state_hash(1, False)
    app._values["a"] = b"3"
    assert app.state_hash(1, False) == sound.state_hash(1, False)
    for each in (app, sound):
        each.snapshot()
    assert app.state_hash(1, False) != sound.state_hash(1, False)


def test_a_fold_replays_the_commands() -> None:
    app = KeyValueApp()
    write(app, put("a", b"1"))
    folded = app.fold(app.snapshot(), [put("b", b"2"), delete("a")])
    app.restore(folded)
    assert pairs_of(app) == [("b", b"2")]


@pytest.mark.parametrize(
    ("command", "words"),
    [
        (put("color", b"green"), "put color green"),
        (put("a b", b"\x1b\xff"), "put 'a b' '\\x1b\\xff'"),
        (delete("color"), "delete color"),
        (compare_and_set("color", None, b"red"), "cas color red"),
        (compare_and_set("color", b"green", b"red"), "cas color red --expect green"),
        (b"deposit 10", None),
        (b"", None),
        (b"\x0a", None),
    ],
)
def test_commands_in_words(command: bytes, words: str | None) -> None:
    """Commands are described as a user would type them. Those of other apps stay unchanged."""
    assert describe_command(command) == words


def test_snapshot_is_decoded_in_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    """Whatever the sizes of the values; a snapshot that is cut off is refused."""
    app, same = KeyValueApp(), KeyValueApp()
    sizes = [0, 1, 120, 127, 128, 300, 16_000, 16_383, 16_384, 3_000_000]
    for number, size_bytes in enumerate(sizes * 3):
        write(app, put(f"k{number}", b"\x0a" * size_bytes))
    snapshot = app.snapshot()
    for at_once in (1, 100, 20_000, 100_000_000):
        monkeypatch.setattr("geraft.kv.snapshots.DECODED_BYTES", at_once)
        same.restore(snapshot)
        assert pairs_of(same) == pairs_of(app)
        for missing in (1, 2, 3_000_001):
            with pytest.raises(DecodeError):
                same.restore(snapshot[:-missing])


def test_hash_of_a_large_state_is_computed_beside_the_writes() -> None:
    """At first, after a restored snapshot, and when a full hash is requested."""
    app, same = KeyValueApp(), KeyValueApp()
    for number in range(6000):
        write(app, put(f"k{number}", b"%d" % number))
    same.restore(app.snapshot())
    for one in (app, same):
        for full in (False, True):
            make = one.state_hash(1, full)
            assert callable(make), "writes wait for a hash that is returned at once"
            write(one, put("k1", b"later"))
            write(one, put("new", b"x"))
            assert one.state_hash(2, False) is None
            made = make()
            write(one, put("k1", b"1"))
            write(one, delete("new"))
            assert one.state_hash(3, False) == made
    assert app.state_hash(4, False) == same.state_hash(4, False)


def test_snapshot_may_begin_while_the_changes_beside_an_earlier_one_are_merged(monkeypatch: pytest.MonkeyPatch) -> None:
    app, later = KeyValueApp(), []

    class Overlapping(BackgroundWork):
        def pause_if_due(self) -> None:
            if not later:
                later.append(app.begin_snapshot())
                write(app, put("during", b"1"))

    monkeypatch.setattr("geraft.kv.app.CHANGES_MERGED_AT_ONCE", 1)
    monkeypatch.setattr("geraft.kv.app.BackgroundWork", Overlapping)
    make = app.begin_snapshot()
    for key in "abc":
        write(app, put(key, b"1"))
    assert b"".join(make()) == b""
    write(app, put("after", b"1"))
    assert [pair.key for pair in pb.Snapshot.FromString(b"".join(later[0]())).pairs] == ["a", "b", "c"]
    assert [key for key, _ in pairs_of(app)] == ["a", "after", "b", "c", "during"]
