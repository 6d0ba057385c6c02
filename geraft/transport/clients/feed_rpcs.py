"""Feeds over the wire: the RPCs that serve consumers, and the encoding of feed requests and pages."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from itertools import groupby, starmap
from typing import TYPE_CHECKING, Any

from geraft.app import LogTime
from geraft.calls.requests import timeout_in_ms
from geraft.common.logs import audit
from geraft.config import ENVELOPE_BYTES
from geraft.core.entries import EntryTime
from geraft.errors import ConfigError, GeraftError, ProposalDropped
from geraft.feeds.items import AdminAct, Compacted, FeedItem, FeedPage, FeedRequest
from geraft.feeds.marks import ERROR_CHARACTERS_MAX
from geraft.names import check_id, printable
from geraft.pb import geraft_pb2 as pb
from geraft.replicated.applied_time import log_time_of
from geraft.security.identity import SecurityRole, TlsIdentity
from geraft.transport.protocol import failures, wire
from geraft.transport.protocol.rpcs import Context, limited_by_deadline
from geraft.transport.protocol.wire import BadMessage
from geraft.transport.serving.authorization import Authorizer, client_for_key_rules
from geraft.transport.serving.limits import BUDGET_EXHAUSTED, CALL_BYTES

if TYPE_CHECKING:
    from geraft.transport.services import Services

WAIT_SECONDS_MAX = 30.0
"""Longest time that one request waits for new entries."""
PAGE_BYTES_MAX = 1024 * 1024
"""Maximum number of log bytes that are read for one answer, unless a single command is larger."""
ITEM_BYTES = 20
"""Upper bound for the encoding overhead of one command in an answer, without the command and its reply."""
FAILURE_BYTES = 8192
"""Upper bound for the size of an error that replaces a reply."""


class FeedRpcs:
    """Handlers of the RPCs ReadFeed and ReadSignals.

    message_bytes_max: the size limit for an answer.
    """

    def __init__(self, services: Services, message_bytes_max: int, authorizer: Authorizer) -> None:
        self._authorizer = authorizer
        self._services = services
        self._log_reader: TlsIdentity | None = None
        """The last caller that was allowed to read the log. Each check writes a line to the audit log."""
        self._bytes_max = message_bytes_max - ENVELOPE_BYTES

    def read_feed(self, encoded: bytes, context: Context) -> bytes:
        ask = decode_feed_request(wire.parse(pb.ReadFeedReq.FromString, encoded))
        wait_seconds = limited_by_deadline(context, min(ask.wait_seconds, WAIT_SECONDS_MAX))
        identity = self._authorizer.caller(context)
        if ask.acts:
            self._authorizer.check(SecurityRole.ADMIN, "read what admins did", identity)
        if ask.whole and identity != self._log_reader:
            self._authorizer.check(SecurityRole.ADMIN, "read the log", identity)
            self._log_reader = identity
        client = client_for_key_rules(identity) or ask.client
        rules = self._services.access_rules
        if ask.mark is not None and client and rules is not None:
            refusal = rules.refuses_feed(client, ask.mark.name)
            if refusal is not None:
                audit.warning("client %s was not allowed to read a feed, by the rules for keys", printable(client))
                raise refusal
        ask = ask._replace(wait_seconds=wait_seconds, client=client, bytes_max=min(ask.bytes_max, PAGE_BYTES_MAX))
        encoded = encode_page(self._services.read_feed(ask), self._bytes_max)
        if len(encoded) > CALL_BYTES and not self._authorizer.share_for(identity).reserve_until_end(
            len(encoded), context
        ):
            raise ProposalDropped(BUDGET_EXHAUSTED)  # the consumer asks again
        return encoded

    def read_signals(self, encoded: bytes, context: Context) -> bytes:
        record = wire.parse(pb.ReadSignalsReq.FromString, encoded)
        wait_seconds = limited_by_deadline(context, min(record.timeout_ms / 1000, WAIT_SECONDS_MAX))
        return self._services.read_signals(record.after, wait_seconds).SerializeToString()


def checked_mark(record: pb.FeedMark) -> pb.FeedMark:
    """Validate a consumer's position before it enters the log, and return it. Raises BadMessage."""
    try:
        check_id(record.name, "the name of a feed")
        if record.store_id:
            check_id(record.store_id, "the id of a store")
    except ConfigError as error:
        raise BadMessage(str(error)) from None
    wire.checked_index(record.index)
    wire.checked_index(record.wall_us)
    if len(record.error) > ERROR_CHARACTERS_MAX:
        raise BadMessage(f"the error in the position of a feed may have {ERROR_CHARACTERS_MAX} characters")
    return record


def encode_feed_request(ask: FeedRequest) -> pb.ReadFeedReq:
    return pb.ReadFeedReq(
        mark=ask.mark,
        of_node=ask.of_node,
        after=ask.after,
        bytes_max=ask.bytes_max,
        timeout_ms=timeout_in_ms(ask.wait_seconds) if ask.wait_seconds else 0,
        client=ask.client,
        acts=ask.acts,
        whole=ask.whole,
    )


def decode_feed_request(record: pb.ReadFeedReq) -> FeedRequest:
    """Decode a feed request. Raises BadMessage."""
    mark = checked_mark(record.mark) if record.HasField("mark") else None
    after, wait_seconds = wire.checked_index(record.after), record.timeout_ms / 1000
    return FeedRequest(
        mark, record.of_node, after, record.bytes_max, wait_seconds, record.client, record.acts, record.whole
    )


def encode_page(page: FeedPage, bytes_max: int) -> bytes:
    """Encode as many items of the page as fit into one message.

    If the first command fits only without its reply, the reply is omitted and marked as unknown.
    """
    items = page.items
    count = _fitting(items, bytes_max)
    record = pb.ReadFeedRep(mark=page.mark, upto=page.upto, generation=page.generation, batches=page.batches)
    if count < len(items):
        items = items[:count] or [items[0]._replace(result=None)]
        record.upto = items[-1].index
    if page.compacted is not None:
        record.compacted_index = page.compacted.index
    record.entries.extend(starmap(_encode_entries, groupby(items, _entry_fields)))
    return record.SerializeToString()


def _fitting(items: Sequence[FeedItem], bytes_max: int) -> int:
    """Number of items that fit into a message of this size."""
    left = bytes_max
    for count, (_, _, _, command, result) in enumerate(items):
        left -= len(command) + ITEM_BYTES
        if result is not None:
            left -= len(result) if isinstance(result, bytes) else FAILURE_BYTES
        if left < 0:
            return count
    return len(items)


def _entry_fields(item: FeedItem) -> tuple[int, LogTime, bool, bool]:
    return item.term, item.time, item.result is not None, isinstance(item, AdminAct)


def _encode_entries(shared: tuple[int, LogTime, bool, bool], items: Iterable[FeedItem]) -> pb.AppliedEntries:
    term, time, is_known, are_acts = shared
    indexes, _, _, commands, results = zip(*items, strict=True)
    record = pb.AppliedEntries(
        term=term,
        elapsed_us=round(time.elapsed_seconds * 1_000_000),
        wall_us=round(time.wall_seconds * 1_000_000),
        generation=time.generation,
        indexes=indexes,
        commands=commands,
        acts=are_acts,
    )
    if is_known:
        try:
            record.replies.extend(results)
        except TypeError:  # some results are errors
            del record.replies[:]
            record.replies.extend([result if isinstance(result, bytes) else b"" for result in results])
            for position, result in enumerate(results):
                if isinstance(result, GeraftError):
                    record.failed.append(position)
                    record.failures.append(failures.failure_from_error(result))
    return record


def decode_page(record: pb.ReadFeedRep) -> FeedPage:
    """Decode a page of a feed. Raises BadMessage."""
    items: list[FeedItem] = []
    for entries in record.entries:
        indexes, commands = entries.indexes, entries.commands
        results: list[Any] = list(entries.replies) or [None] * len(commands)
        if not len(indexes) == len(commands) == len(results) or len(entries.failed) != len(entries.failures):
            raise BadMessage(
                f"the lists of a feed page differ in length: {len(commands)} commands, {len(indexes)} indexes"
                f" and {len(results)} replies"
            )
        for position, failure in zip(entries.failed, entries.failures, strict=True):
            if position >= len(results):
                raise BadMessage(f"a feed page has an error for command {position}, but only {len(commands)} commands")
            results[position] = failures.error_from_failure(failure)
        term, time = entries.term, log_time_of(EntryTime(entries.elapsed_us, entries.wall_us), entries.generation)
        wire.checked_index(max(indexes, default=0))
        kind = AdminAct if entries.acts else FeedItem
        items += [kind(index, term, time, *each) for index, *each in zip(indexes, commands, results, strict=True)]
    compacted = Compacted(wire.checked_index(record.compacted_index)) if record.compacted_index else None
    mark = record.mark if record.HasField("mark") else None
    return FeedPage(items, wire.checked_index(record.upto), compacted, mark, record.generation, list(record.batches))


def ask_by(ask_node: Callable[[str, Any, Any], Any], ask: FeedRequest) -> FeedPage:
    """Read a page of a feed from a remote node.

    ask_node: a function that sends an RPC and returns its answer. Its arguments are the method name, the request and
    the type of the answer.
    """
    return decode_page(ask_node("ReadFeed", encode_feed_request(ask), pb.ReadFeedRep))
