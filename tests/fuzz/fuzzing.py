"""Feeds almost valid bytes to everything that decodes bytes. Only documented errors may be raised.

python tests/fuzz/fuzzing.py [--seconds N] [TARGET ...]      as by make fuzz, on one core
python tests/fuzz/fuzzing.py --write-corpus                  writes tests/fuzz/corpus again

A mutated input that reaches new lines of geraft is kept and mutated further. A seed determines the mutations. An input
that causes another error is written to tests/fuzz/found; once the fault is corrected, add it to the corpus.
"""

from __future__ import annotations

import argparse
import atexit
import hashlib
import logging
import random
import sqlite3
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterable
from copy import deepcopy
from dataclasses import dataclass, field
from datetime import UTC, datetime
from decimal import Decimal
from functools import cache, partial
from pathlib import Path
from types import FrameType, SimpleNamespace
from typing import Any
from unittest.mock import patch

from google.protobuf.message import DecodeError
from page_inputs import apply_page_command, page_commands, page_snapshots, read_page_snapshot

import geraft
from geraft.calls.requests import INDEX_KINDS, CallKind, SessionWrite
from geraft.common.versions import FEATURE_LEVEL
from geraft.core.entries import Ballot, EntryBatch, EntryId, EntryKind
from geraft.core.membership import Configuration, Member
from geraft.core.messages import (
    AppendEntries,
    AppendEntriesReply,
    Heartbeat,
    HeartbeatReply,
    RequestVote,
    RequestVoteReply,
    TimeoutNow,
)
from geraft.errors import (
    AnswerLost,
    ClassEdited,
    CommandFailed,
    GeraftError,
    NotLeader,
    ReadFailed,
    Refused,
    StorageError,
)
from geraft.feeds.items import Compacted, FeedItem, FeedPage, FeedRequest
from geraft.kv import KeyValueApp, compare_and_set, delete, get, list_pairs, put
from geraft.objects.app import ObjectApp
from geraft.objects.calls import read_answer
from geraft.objects.history import method_calls
from geraft.pb import geraft_pb2 as pb
from geraft.replicated.encoding import BadRecord, decode_batch, encode_batch
from geraft.simple import FileRepository
from geraft.sql import DatabaseApp, Statement
from geraft.sql.statements import pack_statements, read_results
from geraft.storage import SqliteStorage
from geraft.storage.base import Identity, RaftStorage
from geraft.storage.file import FileStorage
from geraft.testing.objects import Calls
from geraft.testing.objects import record as record_calls
from geraft.threads.waiters import finish
from geraft.transport.clients import call_server, call_server_frames, feed_rpcs
from geraft.transport.clients.call_server import CallService
from geraft.transport.clients.call_server_frames import FramedCallService
from geraft.transport.clients.unary_server import FramedUnaryService
from geraft.transport.members import multiplexer
from geraft.transport.members.keepalive import ProcessKeepalive
from geraft.transport.members.multiplexer import ProcessLink
from geraft.transport.members.peer import PeerLink
from geraft.transport.members.peer_inbound import FramedPeerService, InboundStreamRegistry, PeerInbox
from geraft.transport.protocol import wire
from geraft.transport.protocol.failures import error_from_failure, failure_from_error
from geraft.transport.protocol.frames import PREFACE, FrameReader, frame
from geraft.transport.protocol.grpc_mode import NativeMode
from geraft.transport.protocol.outboxes import NativeOutbox
from geraft.transport.serving import port
from geraft.transport.serving.authorization import Authorizer
from geraft.transport.serving.limits import ConcurrencyLimit, ServerLimits
from geraft.transport.serving.port import FrameRouter
from geraft.words import in_words

sys.path.append(str(Path(__file__).parent.parent / "helpers"))  # for a run without pytest
from absurd_messages import absurd_examples, tell_absurd_things
from scenario_runner import ScenarioError, replay

HERE = Path(__file__).resolve().parent
CORPUS = HERE / "corpus"
FOUND = HERE / "found"
PACKAGE = str(Path(geraft.__file__).parent)
SPARE_SECONDS = 300
"""The time limit of a run is this much above the time of its targets. It ends a decoder that hangs."""


@dataclass(frozen=True)
class Target:
    """A decoder to test. decode: may raise only the errors in `allowed`, and AssertionError if its result is wrong.
    examples: valid inputs.

    slow: uses the disk. in_tree: whether the examples are in the corpus, or generated when they are needed.
    """

    name: str
    decode: Callable[[bytes], object]
    allowed: tuple[type[BaseException], ...]
    examples: Callable[[], Iterable[bytes]]
    slow: bool = False
    in_tree: bool = True


# Decoders ------------------------------------------------------------------------------------------------------------

CONFIGURATION = Configuration(
    voters=(Member("n1", "127.0.0.1:7001", "store1"), Member("n2", "127.0.0.1:7002")),
    learners=(Member("n3", "127.0.0.1:7003"),),
)
BATCHES = (
    EntryBatch(term=1, first_index=1, kind=EntryKind.CONFIGURATION, commands=(b"",), configuration=CONFIGURATION),
    EntryBatch(term=2, first_index=2, kind=EntryKind.NOOP, commands=(b"",)),
    EntryBatch(term=2, first_index=3, kind=EntryKind.COMMAND, commands=(b"set a 1", b"", b"\x00" * 40)),
)


def batch_examples() -> list[bytes]:
    return [encode_batch(batch) for batch in BATCHES]


def decode_log_record(data: bytes) -> None:
    """Records that are accepted must stay the same when they are written and read again."""
    batch = decode_batch(data)
    fresh = EntryBatch(
        term=batch.term,
        first_index=batch.first_index,
        kind=batch.kind,
        commands=batch.commands,
        configuration=batch.configuration,
        time=batch.time,
        check=batch.check,
    )
    assert decode_batch(encode_batch(fresh)) == batch


WIRE: tuple[tuple[Any, Callable[[Any], object]], ...] = (
    (pb.AppendEntryReq, wire.append_entries),
    (pb.AppendEntryRep, wire.append_entries_reply),
    (pb.HeartbeatReq, wire.heartbeat),
    (pb.HeartbeatRep, wire.heartbeat_reply),
    (pb.RequestVoteReq, wire.request_vote),
    (pb.RequestVoteRep, wire.request_vote_reply),
    (pb.TimeoutNowReq, wire.timeout_now),
)


def decode_wire_message(data: bytes) -> None:
    """The first byte selects the kind of message."""
    kind, decode = WIRE[data[0] % len(WIRE)] if data else WIRE[0]
    decode(wire.parse(kind.FromString, data[1:]))


def wire_examples() -> list[bytes]:
    who = {"sender": "n1", "sender_store": "store1", "term": 3}
    last = EntryId(2, 5)
    messages: list[Any] = [
        AppendEntries(**who, prev=EntryId(0, 0), batches=BATCHES, commit_index=4),
        AppendEntriesReply(**who, match_index=0, rejected=last, hint=EntryId(1, 1)),
        Heartbeat(**who, commit_index=4, round=7),
        HeartbeatReply(**who, round=7),
        RequestVote(**who, last_entry=last, pre_vote=True),
        RequestVoteReply(**who, granted=True),
        TimeoutNow(**who),
    ]
    return [bytes([number]) + wire.encode(message, "cluster", "n2") for number, message in enumerate(messages)]


class Listener:
    """A process with one group, with the interface that a stream from another process needs
    (multiplexer.Multiplexer)."""

    def __init__(self) -> None:
        self.hub = SimpleNamespace(post=lambda run: run())
        self.address = "127.0.0.1:7001"
        heard = SimpleNamespace(admit=lambda record, decode: decode(record), deliver=lambda message, replies: None)
        self.groups = {"a": SimpleNamespace(inbound=heard)}

    def ended(self, arrivals: object) -> None:
        pass


def take_requests(data: bytes) -> None:
    """Receive requests of another process. A wrong message for the group is ignored; a message that no group can have
    ends the stream."""
    outbox = NativeOutbox()
    listener: Any = Listener()
    arrivals = multiplexer.InboundProcessStream(listener, outbox, NativeMode(), lambda: None, proven_member=None)
    arrivals.read(iter([as_message_batch(data)]))
    for kind, answer in outbox:
        if kind == pb.ITEM_KIND_NOT_HEARD:
            assert pb.NotHeard.FromString(answer).sentence
    if arrivals.error is not None:
        raise arrivals.error


def _mistake(message: str, *arguments: object) -> None:
    """Replaces log.exception, which reports unexpected errors, so that they fail the test."""
    raise AssertionError(message % arguments)


def take_replies(data: bytes) -> None:
    """Receive replies of a process to which this one has connected."""
    node = SimpleNamespace(deliver=lambda message: None, deliver_note=lambda note: None)
    dialler: Any = SimpleNamespace(keepalive=ProcessKeepalive(lambda run: run()))
    link: Any = SimpleNamespace(
        peer="n1", accepts=lambda header: True, _services=node, sender_rejected=lambda reason, passing=False: None
    )
    link.take = partial(PeerLink.take, link)
    dialler._links = {("a", "n1"): link}
    dialler._take_reply = partial(ProcessLink._take_reply, dialler)
    dialler._take_sender_rejection = partial(ProcessLink._take_sender_rejection, dialler)
    with patch.object(multiplexer.log, "exception", _mistake):
        ProcessLink.take(dialler, as_message_batch(data))


WHOLE = 0xFF


def as_message_batch(data: bytes) -> bytes:
    """Return the message batch after a first byte WHOLE. Any other first byte is the kind of a single item, followed by
    its message: changes inside of a whole batch would nearly always make its lengths wrong."""
    if data[:1] == bytes([WHOLE]):
        return data[1:]
    return pb.MessageBatch(items=[pb.Item(kind=data[0] if data else 0, message=data[1:])]).SerializeToString()  # type: ignore[arg-type]


def message_batch_examples(items: list[tuple[int, bytes]]) -> list[bytes]:
    """Return one message batch with all items, and one for each."""
    record = pb.MessageBatch()
    for kind, message in items:
        record.items.add(kind=kind, message=message)  # type: ignore[arg-type]
    return [bytes([WHOLE]) + record.SerializeToString(), *(bytes([kind]) + message for kind, message in items)]


def member_header() -> pb.Header:
    ids = {"cluster_id": "cluster", "sender": "n1", "receiver": "n2", "sender_store": "store1"}
    return pb.Header(**ids, term=3, group="a", feature_level=FEATURE_LEVEL)


def request_message_batches() -> list[bytes]:
    who = {"sender": "n1", "sender_store": "store1", "term": 3}
    header = member_header()
    quiescence = pb.QuiesceReq(header=header, last_entry=pb.EntryId(term=2, index=5), number=3)
    items = [
        (pb.ITEM_KIND_APPEND_ENTRY_REQ, AppendEntries(**who, prev=EntryId(0, 0), batches=BATCHES, commit_index=4)),
        (pb.ITEM_KIND_HEARTBEAT_REQ, Heartbeat(**who, commit_index=4, round=7)),
        (pb.ITEM_KIND_REQUEST_VOTE_REQ, RequestVote(**who, last_entry=EntryId(2, 5), pre_vote=True)),
    ]
    encoded = [(kind, wire.encode(message, "cluster", "n2", "a")) for kind, message in items]
    encoded += [(pb.ITEM_KIND_KEEPALIVE_REQ, b""), (pb.ITEM_KIND_QUIESCE_REQ, quiescence.SerializeToString())]
    return message_batch_examples(encoded)


def reply_message_batches() -> list[bytes]:
    who = {"sender": "n1", "sender_store": "store1", "term": 3}
    header = member_header()
    quiescence = pb.QuiesceRep(header=header, number=3, quiescent=True)
    refused = pb.NotHeard(group="a", receiver="n1", sentence="no", unknown_group=True)
    items = [
        (
            pb.ITEM_KIND_APPEND_ENTRY_REP,
            AppendEntriesReply(**who, match_index=0, rejected=EntryId(2, 5), hint=EntryId(1, 1)),
        ),
        (pb.ITEM_KIND_HEARTBEAT_REP, HeartbeatReply(**who, round=7)),
        (pb.ITEM_KIND_REQUEST_VOTE_REP, RequestVoteReply(**who, granted=True)),
    ]
    encoded = [(kind, wire.encode(message, "cluster", "n2", "a")) for kind, message in items]
    encoded += [
        (pb.ITEM_KIND_KEEPALIVE_REP, b""),
        (pb.ITEM_KIND_QUIESCE_REP, quiescence.SerializeToString()),
        (pb.ITEM_KIND_NOT_HEARD, refused.SerializeToString()),
    ]
    return message_batch_examples(encoded)


class Taken:
    """An outbox that returns all its content at once."""

    waiting_count = waiting_bytes = 0
    drained: Any = None
    splits_large = False

    def __init__(self) -> None:
        self.items: list[tuple[int, bytes]] = []
        self.closed = False

    def put(self, item: tuple[int, bytes], size_bytes: int = 0) -> None:
        self.items.append(item)

    def close(self) -> None:
        self.closed = True

    close_soon = close


class Fed(FrameReader):
    """A connection that provides these bytes, in pieces of the size in the first byte, and then ends."""

    def __init__(self, data: bytes) -> None:
        super().__init__(4096)
        self._piece_bytes, self._data = (data[0] + 1, data[1:]) if data else (1, b"")
        self.outbox = Taken()
        self.last: tuple[int, bytes] | None = None
        self.proven_member = self.caller = None
        self.accept_hello = self.release = lambda *said, **options: None

    def receive(self, size: int) -> bytes:
        if not self._data:
            raise OSError("the end")
        size = min(size, self._piece_bytes)
        piece, self._data = self._data[:size], self._data[size:]
        return piece

    def send_last(self, kind: int, encoded: bytes) -> None:
        self.last = kind, encoded


def take_frames(data: bytes) -> None:
    """Receive the bytes of a connection to a node's port, which ends with a reason at the first error."""
    node: Any = SimpleNamespace(cluster_id="cluster", node_id="n2", store_id="store2", group="a", birth="")
    node.is_undecided = False
    node.admit = lambda sender, store: None
    node.is_member = lambda id: id == "n1"
    node.deliver = node.deliver_note = lambda message: None
    node.submit = lambda *calls: finish(calls, [5 if call.kind in INDEX_KINDS else b"answer" for call in calls])
    node.cluster_info = pb.ClusterInfoRep
    config, mode = geraft.Config(), NativeMode()
    members = FramedPeerService(
        node, InboundStreamRegistry(node, PeerInbox(node), ConcurrencyLimit("newcomers", 4)), mode, config
    )
    calls = CallService(lambda group: node, mode, config.message_bytes_max, ServerLimits(config), Authorizer())
    callers = FramedCallService(calls, FramedUnaryService(calls, {}, mode))
    servers: dict[int, port.ServeFrames] = {
        pb.ITEM_KIND_HELLO_REQ: members.serve,
        pb.ITEM_KIND_CALLER_HELLO_REQ: callers.serve,
        pb.ITEM_KIND_CLUSTER_INFO_REQ: callers.answer_cluster_info,
    }
    connection: Any = Fed(data)
    with (
        patch.object(port.log, "exception", _mistake),
        patch.object(call_server_frames.log, "exception", _mistake),
        patch.object(call_server.log, "exception", _mistake),
    ):
        FrameRouter(None, servers).receive(connection, lambda: None)  # type: ignore[arg-type]
    for kind, encoded in connection.outbox.items:
        if kind == pb.ITEM_KIND_CALL_REP:
            assert pb.CallRep.FromString(encoded).answers
        elif kind == pb.ITEM_KIND_FAILURE:
            connection.last = kind, encoded
    if connection.last is not None and connection.last[0] != pb.ITEM_KIND_CLUSTER_INFO_REP:
        failure = pb.Failure.FromString(connection.last[1])
        assert failure.error in ("Rejected", "WrongCluster") and failure.message
        raise wire.BadMessage(failure.message)


def frame_examples() -> list[bytes]:
    """Return one connection with a hello and all requests, and one for each request."""
    header = member_header()
    begin = PREFACE + frame(pb.ITEM_KIND_HELLO_REQ, pb.HelloReq(header=header).SerializeToString())
    requests = [frame(batch[0], batch[1:]) for batch in request_message_batches() if batch[0] in range(1, 10)]
    requests = [request for request in requests if request[4] != pb.ITEM_KIND_QUIESCE_REQ]
    hello = pb.CallerHelloReq(group="a", message_bytes_max=4096, header=header)
    calling = PREFACE + frame(pb.ITEM_KIND_CALLER_HELLO_REQ, hello.SerializeToString())
    calls = pb.CallReq(forwarded=True)
    for number, kind in enumerate(CallKind, 1):
        session = SessionWrite(7, number, 1) if kind in (CallKind.APPLY, CallKind.COMMIT) else SessionWrite(0, 0, 0)
        calls.calls.add(number=number, kind=int(kind), message=b"put", session=session.session, write_number=number)
    called = frame(pb.ITEM_KIND_CALL_REQ, calls.SerializeToString())
    asking = PREFACE + frame(pb.ITEM_KIND_CLUSTER_INFO_REQ, hello.SerializeToString())
    return [
        b"\xff" + begin + b"".join(requests),
        *(b"\x10" + begin + request for request in requests),
        b"\xff" + calling + called + frame(pb.ITEM_KIND_KEEPALIVE_REQ, b"") + called,
        b"\xff" + calling + frame(pb.ITEM_KIND_CLUSTER_INFO_REQ, b""),
        b"\x10" + asking,
    ]


def decode_feed(data: bytes) -> None:
    """Decode a consumer's request to a node, or the answer."""
    if data[:1] == b"\0":
        feed_rpcs.decode_feed_request(wire.parse(pb.ReadFeedReq.FromString, data[1:]))
        return
    page = feed_rpcs.decode_page(wire.parse(pb.ReadFeedRep.FromString, data[1:]))
    assert all(item.result is None or isinstance(item.result, bytes | GeraftError) for item in page.items)


def feed_examples() -> Iterable[bytes]:
    items = [
        FeedItem(5, 2, geraft.LogTime(1.5, 1.8e9, 3), b"set a 1", b"done"),
        FeedItem(7, 2, geraft.LogTime(), b"", Refused("it says no")),
        FeedItem(8, 2, geraft.LogTime(), b"x", None),
    ]
    mark = pb.FeedMark(name="index", store_id="s1", reader=7, index=4, opens=True)
    yield b"\0" + feed_rpcs.encode_feed_request(FeedRequest(mark, True, 4, 1000, 0.5)).SerializeToString()
    for page in (FeedPage(items, 9, mark=mark), FeedPage((), 4, Compacted(8))):
        yield b"\1" + feed_rpcs.encode_page(page, 1 << 20)


def decode_failure(data: bytes) -> None:
    assert isinstance(error_from_failure(pb.Failure.FromString(data)), GeraftError)


def failure_examples() -> list[bytes]:
    errors = (NotLeader("ask n2", leader_id="n2", leader_address="127.0.0.1:7002"), ValueError("no"))
    return [failure_from_error(error).SerializeToString() for error in errors]


def write_key_value(data: bytes) -> None:
    """Apply any command. It must return an answer: an exception would stop every replica at this entry."""
    app = KeyValueApp()
    app.process_write(put("a", b"1"), 1)
    reply = app.process_write(data, 2)
    assert isinstance(reply if isinstance(reply, bytes) else reply[0], bytes)
    again = KeyValueApp()
    again.restore(app.snapshot())
    assert again.snapshot() == app.snapshot()


def read_key_value(data: bytes) -> None:
    app = KeyValueApp()
    app.process_write(put("a", b"1"), 1)
    assert isinstance(app.process_read(data), bytes)


def command_examples() -> list[bytes]:
    return [put("a", b"value"), delete("a"), compare_and_set("a", b"1", b"2"), compare_and_set("b", None, b"3")]


@geraft.register_type
@dataclass(frozen=True)
class Pair:
    one: Any
    other: Any = None


class Shelf(geraft.ReplicatedObject):
    """An object that stores any value that can be sent."""

    def __init__(self) -> None:
        self.things: dict[str, Any] = {}

    @geraft.command
    def put(self, name: str, thing: Any) -> Any:
        self.things["last"] = deepcopy(thing)
        self.things[name] = {name: thing}
        return self.things

    @geraft.query
    def get(self, name: str) -> Any:
        return self.things.get(name)


THINGS = (
    "text",
    2**70,
    {1, (2, 3)},
    Pair({"a": [b"b"]}),
    Counter("ab"),
    Decimal("1.5"),
    datetime(2026, 1, 1, tzinfo=UTC),
)


SQL_ERRORS = (sqlite3.Error, OverflowError, Refused)
QUERY = Statement("select 1 as one", [])


def shelf_calls() -> Calls:
    return record_calls(
        Shelf,
        lambda shelf: [*map(shelf.put, "abcdefg", THINGS, strict=False), shelf.put.many([("a", 1)]), shelf.get("a")],
    )


def new_shelf() -> ObjectApp:
    app = ObjectApp(Shelf)
    app.feature_level_raised(FEATURE_LEVEL)
    return app


def shelf_outcomes() -> list[bytes]:
    return [new_shelf().entries_for(call, 1)[-1] for call in shelf_calls().commands]


def describe_outcome(data: bytes) -> None:
    """Decode an outcome as tools do. Only a leader writes outcomes, so nodes apply no invalid ones."""
    assert isinstance(in_words(data), str | None) and isinstance(method_calls(data), list)


def command_object(data: bytes) -> None:
    """Apply any command. The entry must complete, and leave a state that can be stored."""
    app = new_shelf()
    reply = [app.process_write(entry, 1) for entry in app.entries_for(data, 1)][-1]
    assert isinstance(reply, bytes)
    again = ObjectApp(Shelf)
    again.restore(app.snapshot())
    assert again.snapshot() == app.snapshot()
    read_answer(reply)


def query_object(data: bytes) -> None:
    assert isinstance(ObjectApp(Shelf).process_read(data), bytes)


@cache
def database() -> DatabaseApp:
    """Return one database for all inputs, as creating it takes time. Each entry must leave it usable."""
    app = DatabaseApp()
    app.keep_beside("")
    app.open()
    app.install_snapshot(None)
    atexit.register(app.close)
    return app


def write_database(data: bytes) -> None:
    """Apply any command. The entry must complete: one that is retried for ever would stop all nodes."""
    app = database()
    reply, _ = app.process_write(data, 1)
    app.commit({}, 1)
    read_results(reply)


def query_database(data: bytes) -> None:
    read_results(database().process_read(data))


def database_calls() -> list[bytes]:
    create = Statement("create table if not exists t (a integer primary key, b unique, c default (random()))")
    insert = Statement("insert into t (b, c) values (?, datetime('now'))", [b"x"])
    rows = [{"a": 1, "b": None}, {"a": 2, "b": "y"}]
    many = Statement("insert or replace into t values (:a, :b, 1.5) ", rows, True)
    update = Statement("update t set c = :c where a > 1 returning *", {"c": -(2**40)})
    return [
        pack_statements(one) for one in ([create], [insert], [create, many, update], [Statement("drop table t", [])])
    ]


def restore_object(data: bytes) -> None:
    app = ObjectApp(Shelf)
    app.restore(data)


def object_snapshots() -> list[bytes]:
    app = new_shelf()
    for command in shelf_calls().commands:
        app.process_write(app.entries_for(command, 1)[-1], 1)
    return [app.snapshot()]


def replay_scenario(data: bytes) -> None:
    """Play a scenario. A valid one must not break the invariants of Raft, and an invalid one is rejected. Messages of a
    forged leader are exempt, as leaders are trusted."""
    story = data[:600].decode("utf-8", errors="replace")
    if "forge" not in story:
        replay(story)


def scenario_examples() -> list[bytes]:
    return [path.read_bytes() for path in sorted((HERE.parent / "scenarios").glob("*.txt"))]


def snapshot_file(data: bytes) -> None:
    """Read a damaged snapshot file: the result is the saved content, or an error."""
    with tempfile.TemporaryDirectory() as directory:
        repository = FileRepository(directory)
        repository.save(7, [SNAPSHOT[:100], SNAPSHOT[100:]])
        (path,) = [path for path in Path(directory).iterdir() if path.is_file()]
        path.write_bytes(data)
        assert b"".join(repository.open(7)) == SNAPSHOT


SNAPSHOT = bytes(range(256)) * 2


def snapshot_examples() -> list[bytes]:
    with tempfile.TemporaryDirectory() as directory:
        FileRepository(directory).save(7, [SNAPSHOT])
        (path,) = [path for path in Path(directory).iterdir() if path.is_file()]
        return [path.read_bytes()]


def _write_store(storage: RaftStorage) -> None:
    storage.open()
    storage.initialise(Identity("cluster", "n1", "store1"), BATCHES[:1])
    storage.write(Ballot(2, "n1"), BATCHES[1:])
    storage.write(Ballot(3, "n2"), [EntryBatch(term=3, first_index=6, kind=EntryKind.COMMAND, commands=(b"last",))])
    storage.close()


def _read_store(storage: RaftStorage) -> None:
    """Read a damaged store: the entries are those written, up to a reported damage."""
    try:
        state = storage.open()
        written = {1: (1, b""), 2: (2, b""), 3: (2, b"set a 1"), 4: (2, b""), 5: (2, b"\x00" * 40), 6: (3, b"last")}
        for batch in storage.read(1, state.last_entry.index, 1 << 20):
            for index, command in enumerate(batch.commands, batch.first_index):
                assert written[index] == (batch.term, command), f"entry {index} is not what was written"
        assert state.ballot in (Ballot(0), Ballot(2, "n1"), Ballot(3, "n2")), f"nobody wrote {state.ballot}"
    finally:
        storage.close()


def file_store(data: bytes) -> None:
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory) / "log"
        _write_store(FileStorage(path))
        segment = _last_segment(path)
        segment.write_bytes(data.ljust(segment.stat().st_size, b"\0"))  # allocated space behind the end is zero
        _read_store(FileStorage(path))


def _last_segment(path: Path) -> Path:
    return max(file for file in path.iterdir() if file.stat().st_size > 100)


def file_store_examples() -> list[bytes]:
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory) / "log"
        _write_store(FileStorage(path))
        return [_last_segment(path).read_bytes().rstrip(b"\0")]


def sqlite_store(data: bytes) -> None:
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory) / "n1.db"
        path.write_bytes(data)
        _read_store(SqliteStorage(path))


def sqlite_examples() -> list[bytes]:
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory) / "n1.db"
        _write_store(SqliteStorage(path))
        return [path.read_bytes()]


TARGETS = {
    target.name: target
    for target in (
        Target("log_record", decode_log_record, (BadRecord,), batch_examples),
        Target("wire_message", decode_wire_message, (wire.BadMessage,), wire_examples),
        Target("core", tell_absurd_things, (), absurd_examples, in_tree=False),
        Target("request_message_batch", take_requests, (wire.BadMessage,), request_message_batches),
        Target("reply_message_batch", take_replies, (wire.BadMessage,), reply_message_batches),
        Target("frames", take_frames, (wire.BadMessage,), frame_examples, in_tree=False),
        Target("feed", decode_feed, (wire.BadMessage,), feed_examples, in_tree=False),
        Target("failure", decode_failure, (DecodeError,), failure_examples),
        Target("kv_command", write_key_value, (), command_examples),
        Target("kv_query", read_key_value, (ValueError,), lambda: [get("a"), list_pairs("a", 3)]),
        Target(
            "object_command",
            command_object,
            (Refused, CommandFailed, AnswerLost),
            lambda: shelf_calls().commands,
            in_tree=False,
        ),
        Target("object_outcome", describe_outcome, (), shelf_outcomes, in_tree=False),
        Target("object_query", query_object, (ReadFailed,), lambda: shelf_calls().queries, in_tree=False),
        Target("database_call", write_database, SQL_ERRORS, database_calls, in_tree=False),
        Target(
            "database_query",
            query_database,
            (*SQL_ERRORS, ReadFailed),
            lambda: [pack_statements([Statement("select a, ? from sqlite_schema", [1])]), pack_statements([QUERY])],
            in_tree=False,
        ),
        Target("page_command", apply_page_command, (Refused, ReadFailed), page_commands, slow=True, in_tree=False),
        Target("page_snapshot", read_page_snapshot, (StorageError,), page_snapshots, in_tree=False),
        Target("object_snapshot", restore_object, (StorageError, ClassEdited), object_snapshots, in_tree=False),
        Target("scenario", replay_scenario, (ScenarioError,), scenario_examples, slow=True, in_tree=False),
        Target("snapshot_file", snapshot_file, (StorageError,), snapshot_examples, slow=True),
        Target("file_store", file_store, (StorageError,), file_store_examples, slow=True),
        Target("sqlite_store", sqlite_store, (StorageError,), sqlite_examples, slow=True, in_tree=False),
    )
}


def corpus_of(target: Target) -> list[bytes]:
    """Return the valid examples, and inputs of the corpus that have caused errors."""
    files = sorted((CORPUS / target.name).glob("*"))
    return [*(() if target.in_tree and files else target.examples()), *(file.read_bytes() for file in files)]


# Fuzzer --------------------------------------------------------------------------------------------------------------

TELLING_NUMBERS = (0, 1, 0x7F, 0x80, 0xFF, 2**31, 2**32 - 1, 2**63 - 1, 2**63, 2**64 - 1)


def varint(number: int) -> bytes:
    encoded = bytearray()
    while number > 0x7F:
        encoded.append(number & 0x7F | 0x80)
        number >>= 7
    encoded.append(number)
    return bytes(encoded)


def mutate(rng: random.Random, data: bytes, others: list[bytes]) -> bytes:
    """The input, with up to four small changes."""
    changed = bytearray(data)
    for _ in range(rng.choice((1, 1, 2, 4))):
        at = rng.randrange(len(changed) + 1)
        size = rng.choice((1, 2, 4, 16))
        match rng.randrange(8):
            case 0 if at < len(changed):
                changed[at] ^= 1 << rng.randrange(8)
            case 1 if at < len(changed):
                changed[at] = rng.choice((0, 1, 0x7F, 0x80, 0xFF, rng.randrange(256)))
            case 2:
                del changed[at : at + size]
            case 3:
                changed[at:at] = rng.randbytes(size)
            case 4:
                changed[at:at] = changed[at : at + size * 4]
            case 5:  # at places where protobuf may have a number or a length
                changed[at : at + rng.randrange(3)] = varint(rng.choice(TELLING_NUMBERS))
            case 6:  # a field with any number and type
                changed[at:at] = varint(rng.randrange(1, 20) << 3 | rng.randrange(6)) + varint(rng.randrange(300))
            case _:
                other = rng.choice(others)
                start = rng.randrange(len(other) + 1)
                changed[at:] = other[start:]
    return bytes(changed)


@dataclass
class Outcome:
    """good: number of decoded inputs of the corpus. kept: inputs that reached new lines. broken: inputs that caused an
    unexpected error, by the error."""

    runs: int = 0
    good: int = 0
    kept: list[bytes] = field(default_factory=list)
    broken: dict[str, bytes] = field(default_factory=dict)


def fuzz(target: Target, seed: int, *, mutations: int = 10, seconds: float = 0.0) -> Outcome:
    """Try every input of the corpus, then this number of mutations, and further ones until the time is up."""
    rng = random.Random(seed)
    outcome = Outcome()
    seen: set[tuple[str, int]] = set()
    inputs = corpus_of(target)
    pool = list(inputs)

    def lines_of(frame: FrameType, what: str, _: object) -> Any:
        if not frame.f_code.co_filename.startswith(PACKAGE):
            return None
        reached.add((frame.f_code.co_filename, frame.f_lineno))
        return lines_of

    end = time.monotonic() + seconds
    runs_min = len(inputs) + mutations
    while outcome.runs < runs_min or time.monotonic() < end:
        of_corpus = bool(inputs)
        data = inputs.pop() if of_corpus else mutate(rng, rng.choice(pool), pool)
        reached: set[tuple[str, int]] = set()
        before = sys.gettrace()
        sys.settrace(lines_of)
        try:
            target.decode(data)
            outcome.good += of_corpus
        except target.allowed:
            pass
        except BaseException as error:
            outcome.broken.setdefault(f"{type(error).__name__}: {str(error)[:80]}", data)
        finally:
            sys.settrace(before)
        outcome.runs += 1
        if not reached <= seen:
            seen |= reached
            if data not in pool:
                pool.append(data)
                outcome.kept.append(data)
    return outcome


def write_corpus() -> None:
    for target in TARGETS.values():
        if target.in_tree:
            directory = CORPUS / target.name
            directory.mkdir(parents=True, exist_ok=True)
            for number, example in enumerate(target.examples(), start=1):
                (directory / f"good-{number}").write_bytes(example)


def main() -> int:
    sys.path.append(str(HERE.parent.parent / "benchmarks"))
    from run_limits import parse_and_supervise

    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("targets", nargs="*", metavar="TARGET", default=list(TARGETS), help=", ".join(TARGETS))
    parser.add_argument("--seconds", type=float, default=12.0, help="for each target")
    parser.add_argument("--seed", type=int, default=None)
    parser.add_argument("--write-corpus", action="store_true")
    options = parse_and_supervise(
        parser, seconds=lambda given: len(given.targets) * given.seconds + SPARE_SECONDS, megabytes=lambda given: 100
    )
    if options.write_corpus:
        write_corpus()
        return 0
    logging.disable(logging.CRITICAL)  # hides messages about the damage
    seed = options.seed if options.seed is not None else random.randrange(1 << 32)
    broken = 0
    for name in options.targets:
        outcome = fuzz(TARGETS[name], seed, seconds=options.seconds)
        tried = f"{outcome.runs} inputs, {len(outcome.kept)} kept, {len(outcome.broken)} promises broken"
        print(f"{name}: {tried} (seed {seed})")
        for how, data in outcome.broken.items():
            broken += 1
            FOUND.mkdir(exist_ok=True)
            path = FOUND / f"{name}-{hashlib.sha256(data).hexdigest()[:12]}"
            path.write_bytes(data)
            print(f"  {how}\n  in {path}")
    return 1 if broken else 0


if __name__ == "__main__":
    sys.exit(main())
