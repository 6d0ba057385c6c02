"""Reads that this node answers by itself, in the thread or greenlet that asks: nobody else has to wake up for them."""

from __future__ import annotations

import gevent

from geraft.calls.requests import Consistency
from geraft.errors import GeraftError, ReadFailed, ReadTimeout
from geraft.runtime.lifecycle import Lifecycle
from geraft.runtime.node_components import Parts
from geraft.threads.backends import NATIVE, Threads
from geraft.threads.signal_handlers import passed_signal_handler


class LocalReads:
    """Stale reads, and those under a lease, as far as the app is where they need it.

    Two values tell that, each written by one thread only: what the core vouches for (Engine.claim) and how far the app
    is (Applier.applied_index). Whoever reads takes them in this order, after the call has begun, and looks at the clock
    last. So there was a moment within the call in which nobody else could lead, and by which all that had ever been
    answered was applied here. Reads that need more than that come back from the loop (requests.OwnRead).

    threads: those on which the code of users runs.
    """

    def __init__(self, parts: Parts, life: Lifecycle) -> None:
        self._parts = parts
        self._life = life
        self._allowed = parts.app.reads_in_callers
        self._reading: set[object] = set()
        self.threads: Threads = NATIVE

    def can_answer(self, consistency: Consistency, min_index: int = 0) -> bool:
        """Whether `read` may answer such a read now, of the caller's."""
        if not self._allowed or not self._life.runs_here or not self.threads.hold_caller:
            return False
        if gevent.getcurrent() in self._reading:
            return False  # process_read asks its own node, and may hold the lock that a second one would wait for
        parts = self._parts
        claim = parts.loop.engine.claim
        applied_index = parts.applier.applied_index
        if parts.applier.state_error:
            return False  # the loop knows what to say, and whom to ask
        if consistency is Consistency.LEASE:
            return applied_index >= claim.commit_index and parts.clock() < claim.sole_until_seconds
        return consistency is not Consistency.LINEARIZABLE and applied_index >= min_index

    def read(self, request: bytes) -> bytes:
        """What process_read answers, after can_answer. Blocks for as long as it takes, as any function does.

        Raises ReadFailed with what it raised; what is meant for the caller itself, as a Ctrl-C or a gevent.Timeout of
        his, passes through.
        """
        caller = gevent.getcurrent()
        self._reading.add(caller)
        try:
            answer = self._parts.app.process_read(request)
        except GeraftError:
            raise
        except (Exception, SystemExit) as error:
            if isinstance(error, SystemExit) and passed_signal_handler(error):
                raise
            raise ReadFailed(f"process_read raised {error!r}") from error
        finally:
            self._reading.discard(caller)
        if not self._life.runs_here:  # the app may be another node's by now, which begins anew with it
            raise ReadTimeout("the node stopped while process_read was at it: ask another one")
        if not isinstance(answer, bytes):
            raise ReadFailed(f"process_read must give bytes, not {type(answer).__name__}")
        return answer
