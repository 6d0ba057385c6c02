"""Finds out that the process of a member has ended, which its silence alone does not show.

A process that ends leaves no connection open. And where nobody listens any more the system itself says so to whoever
dials. A process that was halted, a machine that lost its power, and a broken network do neither.
"""

from __future__ import annotations

from collections.abc import Callable

import gevent

from geraft.transport.dialer import is_refused

LOOKS_SECONDS = (0.0, 0.01, 0.02, 0.04, 0.08, 0.15)
"""Pauses between the looks at a member: its process closes one thing after the other as it ends."""
DIAL_SECONDS = 0.5


class Endings:
    """On the hub. is_connected: whether any connection with a member stands. address_of: by which a member is reached
    from here; "" for who is none any more. gone: told of each whose process has ended. Where many groups share their
    processes, these stand for their members."""

    def __init__(
        self, is_connected: Callable[[str], bool], address_of: Callable[[str], str], gone: Callable[[str], object]
    ) -> None:
        self._is_connected = is_connected
        self._address_of = address_of
        self._gone = gone
        self._looked_at: set[str] = set()

    def connection_ended(self, member: str) -> None:
        """See whether there was more to it. Does not block."""
        if member not in self._looked_at:
            self._looked_at.add(member)
            gevent.spawn(self._look, member)

    def _look(self, member: str) -> None:
        try:
            for pause in LOOKS_SECONDS:
                gevent.sleep(pause)
                address = self._address_of(member)
                if not address:
                    return
                if self._is_connected(member) or not is_refused(address, DIAL_SECONDS):
                    continue
                if not self._is_connected(member):  # it opened none while we dialled
                    self._gone(member)
                    return
        finally:
            self._looked_at.discard(member)
