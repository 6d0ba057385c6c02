"""How many RPCs of each kind a server has open at a time, and who makes way when there are too many.

Each kind has a room of its own, so callers keep out neither members nor health checks. Silence holds no place: whoever
keeps us waiting, for the rest of a request or for taking an answer, gives its place to a newcomer, and is ended after a
while.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any

from geraft.config import Config
from geraft.errors import NodeFull
from geraft.security.identity import Identity
from geraft.threads.native import monotonic, native_lock
from geraft.transport import failures
from geraft.transport.authorization import client_of
from geraft.transport.budget import Budget, Share
from geraft.transport.grpc_mode import sleep
from geraft.transport.lazy_grpc import grpc

REQUEST_SECONDS = 15.0
"""What a request may take to arrive."""
SMALL_REQUEST_SECONDS = 5.0
"""The same, for requests that fit into a packet."""
IDLE_SECONDS = 10.0
"""After which a caller's stream ends over which nothing is asked."""
UNTAKEN_SECONDS = 30.0
"""After which a caller is cut off that does not take what it asked for."""
TURN_SECONDS = 0.5
"""For so long a request may arrive undisturbed, however many others wait for their turn."""
TURN_PAUSE_SECONDS = 0.01
"""Before a request looks again whether it may arrive; the longer, the more there are of them for each turn."""
WATCH_SECONDS = 1.0
"""How often a server looks for silence that has lasted too long."""

UNARY_CALLS_MAX = 256
LARGE_REQUESTS_MAX = 8
"""Unary calls whose request is arriving: so many messages may be in memory half-read."""
FAST_REQUESTS_MAX = 2
"""So many of them may have been arriving for less than TURN_SECONDS. gRPC puts all messages together in one thread, and
all that a server is told, by members too, waits there behind the large ones that are complete."""
QUESTIONS_MAX = 128
ADMIN_REQUESTS_MAX = 32
VOTES_MAX = 32
NEWCOMERS_MAX = 32
"""Streams of peers that no configuration names, or that have not said yet who they are."""
FORWARDERS_MAX = 64
PROCESSES_MAX = 256
"""Streams of other processes that hold many groups; two each."""
SNAPSHOTS_MAX = 16
BACKUPS_MAX = 4
HEALTH_MAX = 32
FEEDS_MAX = 64
"""Consumers of feeds, who wait at the node for what comes next."""
SIGNALS_MAX = 64
"""Processes that are attached to the node, and have receivers of its signals."""


LAST = 8
"""One of so many places is kept for those who have less than half of them."""


class Place:
    """One RPC's place in a room.

    end: ends the RPC; must not block. False if it is not to be ended, as it is being served.
    silent_since: since when we wait for its caller; None while the caller waits for us.
    """

    __slots__ = ("_room", "end", "owner", "silent_since")

    def __init__(self, room: Room, end: Callable[[], bool | None], owner: str = "") -> None:
        self._room = room
        self.owner = owner
        self.end = end
        self.silent_since: float | None = monotonic()

    def leave(self) -> None:
        """The RPC has ended; again is no error."""
        self._room.left(self)


class Room:
    """The places of one kind of RPC. holds: what they are, as the subject of a sentence.

    patience_seconds: how long one may be silent; 0 for as long as it likes while there is room. grace_seconds: the
    same when others want its place. new_max: places that may have been taken within the last grace_seconds; 0 for any
    number. turns: the room in which a request has to take a place as long as it arrives.
    """

    def __init__(
        self,
        holds: str,
        places_max: int,
        *,
        patience_seconds: float = 0.0,
        grace_seconds: float = 0.0,
        new_max: int = 0,
        turns: Room | None = None,
    ) -> None:
        self._holds = holds
        self.places_max = places_max
        self._patience_seconds = patience_seconds
        self._grace_seconds = grace_seconds
        self._new_max = new_max
        self._turns = turns
        self._lock = native_lock()
        self._places: set[Place] = set()
        self._in_line: set[Place] = set()  # for a turn
        self._owned: Counter[str] = Counter()  # by owner

    def __len__(self) -> int:
        return len(self._places)

    def take(self, end: Callable[[], bool | None], owner: str = "") -> Place:
        """A place for one more, which is taken for silent at first. Raises NodeFull. Where gRPC may be used.

        owner: whose it is, if that is proven. Who has half of the places gets none of the last ones.
        """
        place = Place(self, end, owner)
        served: set[Place] = set()
        while True:
            with self._lock:
                kept = self.places_max // LAST if self._owned[owner] >= self.places_max // 2 and owner else 0
                is_full = len(self._places) >= self.places_max - kept
                before = monotonic() - self._grace_seconds
                silent: list[Place] = []
                if is_full or self._new_max:
                    silent = [each for each in self._places - served if (each.silent_since or before + 1.0) <= before]
                has_new_place = not self._new_max or len(self._places) - len(silent) < self._new_max
                if has_new_place and not is_full:
                    self._places.add(place)
                    if owner:
                        self._owned[owner] += 1
                    return place
                if not has_new_place or not silent:
                    raise NodeFull(f"{self.places_max} {self._holds} are open, as many as may be: ask another member")
                longest = min(silent, key=lambda each: each.silent_since or 0.0)
            if longest.end() is False:
                served.add(longest)
            else:
                longest.leave()

    def left(self, place: Place) -> None:
        with self._lock:
            if place not in self._places:
                return
            self._places.remove(place)
            if place.owner:
                self._owned[place.owner] -= 1
                if not self._owned[place.owner]:
                    del self._owned[place.owner]

    def end_silent(self) -> None:
        """End those whose silence has lasted too long. Where gRPC may be used; must not block."""
        if self._turns is not None:
            self._turns.end_silent()
        if self._patience_seconds:
            before = monotonic() - self._patience_seconds
            with self._lock:
                silent = [place for place in self._places if (place.silent_since or before + 1.0) <= before]
            for place in silent:
                place.end()

    def unary(
        self,
        handler: Callable[[Any, grpc.ServicerContext], Any],
        request_deserializer: Callable[[bytes], Any] | None = None,
        response_serializer: Callable[[Any], bytes] | None = None,
        take: Callable[[Any, grpc.ServicerContext], Any] | None = None,
        owner_of: Callable[[grpc.ServicerContext], str] = lambda context: "",
    ) -> grpc.RpcMethodHandler[Any, Any]:
        """The handler of a unary call, which is called in a place of this room once its request has arrived. take: what
        the handler gets in place of the request, which is let go of; called before the next one may arrive. owner_of:
        whose place it is, as `take` wants it.

        For gRPC it is one that takes a stream: of a unary one gRPC itself would wait for the request, without end.
        """

        def serve(requests: Iterator[Any], context: grpc.ServicerContext) -> Any:
            place = self.enter(context, owner=owner_of(context))
            # The place is held until the handler has returned, and the caller has taken the answer or is gone.
            holders = [1, 2]

            def leave() -> None:
                holders.pop()
                if not holders:
                    place.leave()

            if not context.add_callback(leave):
                leave()
            try:
                return handler(self.read(place, requests, context, take), context)
            finally:
                place.silent_since = monotonic()
                leave()

        return grpc.stream_unary_rpc_method_handler(serve, request_deserializer, response_serializer)

    def enter(
        self, context: grpc.ServicerContext, end: Callable[[], bool | None] | None = None, owner: str = ""
    ) -> Place:
        """A place for this RPC, which is ended where there is none. end: as of Place, by default cancels it."""
        try:
            return self.take(end or context.cancel, owner)
        except NodeFull as full:
            failures.abort(context, full)
            raise

    def read(
        self,
        place: Place,
        requests: Iterator[Any],
        context: grpc.ServicerContext,
        take: Callable[[Any, grpc.ServicerContext], Any] | None = None,
    ) -> Any:
        """The one request of an RPC, whose caller waits for us from then on. take: as in unary."""
        turn = self._turn(place, context)
        try:
            request = next(requests, None)
            place.silent_since = None
            if turn is not None:
                turn.silent_since = None
            if request is None:
                context.abort(grpc.StatusCode.INVALID_ARGUMENT, "the call came without a request")
            return take(request, context) if take is not None else request
        finally:
            if turn is not None:
                turn.leave()

    def _turn(self, place: Place, context: grpc.ServicerContext) -> Place | None:
        """Wait until the request may arrive."""
        if self._turns is None:
            return None
        place.silent_since = None
        deadline = monotonic() + REQUEST_SECONDS
        try:
            while True:
                try:
                    turn = self._turns.take(context.cancel)
                    place.silent_since = monotonic()
                    return turn
                except NodeFull as full:
                    if monotonic() > deadline or not context.is_active():
                        failures.abort(context, full)
                self._in_line.add(place)
                sleep(TURN_PAUSE_SECONDS * max(len(self._in_line) / self._turns.places_max, 1))
        finally:
            self._in_line.discard(place)


class Rooms:
    """All rooms of one server, and the budget of what waits in them."""

    def __init__(self, config: Config) -> None:
        self.budget = Budget(int(max(config.waiting_bytes_max, 2 * config.message_bytes_max)))
        self.unary_share = self.budget.share()
        large = Room(
            "requests that arrive",
            LARGE_REQUESTS_MAX,
            patience_seconds=REQUEST_SECONDS,
            grace_seconds=TURN_SECONDS,
            new_max=FAST_REQUESTS_MAX,
        )
        clients_max = int(config.client_streams_max)
        self.clients = Room("streams of busy clients (client_streams_max)", clients_max, patience_seconds=IDLE_SECONDS)
        self.forwarders = Room("streams of members with calls", FORWARDERS_MAX, patience_seconds=IDLE_SECONDS)
        self.calls = Room("unary calls", UNARY_CALLS_MAX, grace_seconds=TURN_SECONDS, turns=large)
        self.questions = Room("questions", QUESTIONS_MAX, patience_seconds=SMALL_REQUEST_SECONDS)
        self.admin_requests = Room(
            "admin requests for the leader", ADMIN_REQUESTS_MAX, patience_seconds=SMALL_REQUEST_SECONDS
        )
        self.votes = Room("votes", VOTES_MAX, patience_seconds=SMALL_REQUEST_SECONDS)
        self.newcomers = Room("streams of unknown peers", NEWCOMERS_MAX)
        self.processes = Room("streams of other processes", PROCESSES_MAX)
        self.snapshots = Room("streams of snapshots", SNAPSHOTS_MAX, patience_seconds=UNTAKEN_SECONDS)
        self.backups = Room("backups", BACKUPS_MAX, patience_seconds=UNTAKEN_SECONDS)
        self.feeds = Room("consumers of feeds", FEEDS_MAX, patience_seconds=SMALL_REQUEST_SECONDS)
        self.signals = Room("processes that hear signals", SIGNALS_MAX, patience_seconds=SMALL_REQUEST_SECONDS)
        self.health = Room("health checks", HEALTH_MAX, patience_seconds=SMALL_REQUEST_SECONDS)
        self._all = [room for room in vars(self).values() if isinstance(room, Room)]

    def share_of(self, identity: Identity | None) -> Share:
        """A share of the budget for a stream of who proves to be that."""
        client = client_of(identity)
        return self.budget.share(self.budget.account(client) if client else None)

    @property
    def places_max(self) -> int:
        """The places of all rooms together."""
        return sum(room.places_max for room in self._all)

    def end_silent(self) -> None:
        """Called every WATCH_SECONDS, where gRPC may be used; does not block."""
        for room in self._all:
            room.end_silent()
        self.budget.trim()
