"""Makes hashes of the app's state where the log asks for one, and compares them with what a majority had."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from hashlib import blake2b

from geraft.app import RaftApp, hashes_state
from geraft.common.logs import Logger
from geraft.core.entries import HASH_VERSION_BYTES, StateHash, with_newest
from geraft.replicated.sessions import SessionTable

log = Logger(__name__)

HASH_BYTES = 16
"""What a longer one is made into."""


class StateJudge:
    """On the applier's thread. The hashes themselves stand in the table of sessions, which goes into each snapshot: so
    a node that starts from one made of a wrong state finds that out as well.

    beside: has something done on another thread, beside the next writes; made: told there each hash that comes of it.
    sound_index: the last check at which the state was that of a majority. differing: those at which it was not.
    """

    def __init__(
        self, app: RaftApp, beside: Callable[[Callable[[], None]], None], made: Callable[[StateHash, int], None]
    ) -> None:
        self._app = app
        self._beside = beside
        self._tell_made = made
        self._makes = hashes_state(app)
        self._proved: StateHash | None = None
        """Of a whole state, what a majority had; ours is not known yet."""
        self._error = ""
        self.states = 0
        """How often the app has become another state: a hash that was begun before is of no use."""
        self.sound_index = 0
        self.differing: list[int] = []

    def begin_anew(self) -> None:
        """The app has become the state of a snapshot."""
        self.states += 1
        self.sound_index = 0
        self._proved = None

    def is_wrong(self, table: SessionTable, agreed: StateHash | None) -> bool:
        """Whether our state was certainly another one than a majority's. agreed: what that had at some check."""
        own = next((one for one in table.state_hashes if agreed is not None and one.index == agreed.index), None)
        if agreed is None or own is None:
            if agreed is not None and agreed.anew:
                self._proved = agreed
            return False
        if own.hash == agreed.hash:
            self.sound_index = max(self.sound_index, agreed.index)
        if not own.contradicts(agreed):
            return False
        self.differing.append(agreed.index)
        return own.anew and agreed.anew

    def take(self, table: SessionTable, made: StateHash) -> bool:
        """Remember a hash of our own; whether it shows that the state is wrong."""
        table.state_hashes = with_newest(table.state_hashes, made)
        proved = self._proved
        return proved is not None and proved.index == made.index and self.is_wrong(table, proved)

    def make(self, index: int, anew: bool) -> StateHash | None:
        """Have the app make a hash of its state, which is that after the entry at index; None if it comes later, or not
        at all."""
        if not self._makes:
            return None
        try:
            hash = self._app.state_hash(index, anew)
            if callable(hash):
                self._beside(partial(self._make_beside, hash, index, anew, self.states))
                return None
            return None if hash is None else self._made(hash, index, anew)
        except Exception as error:
            self._failed(error)
            return None

    def _make_beside(self, make: Callable[[], bytes], index: int, anew: bool, state: int) -> None:
        try:
            made = self._made(make(), index, anew)
        except Exception as error:
            self._failed(error)
        else:
            self._tell_made(made, state)

    def _made(self, hash: bytes, index: int, anew: bool) -> StateHash:
        if not isinstance(hash, bytes):
            raise TypeError(f"state_hash must give bytes, not {type(hash).__name__}")
        if not 0 < len(hash) <= HASH_BYTES:
            hash = blake2b(hash, digest_size=HASH_BYTES).digest()
        version = self._app.state_hash_version.to_bytes(HASH_VERSION_BYTES, "big")
        return StateHash(index, version + hash, anew)

    def _failed(self, error: Exception) -> None:
        """Without a hash a node is not compared; nothing else depends on it."""
        if self._error != (sentence := f"state_hash raised {error!r}"):
            log.error("%s: the state of this node is not compared with that of the others", sentence, exc_info=error)
            self._error = sentence
