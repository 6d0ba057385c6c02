"""What a node's log is told of messages that no sound member sends."""

from __future__ import annotations

from collections.abc import Callable

from geraft.common.logs import Logger

log = Logger(__name__)

ALARMS_MAX = 20
PERIOD_SECONDS = 60.0


class AlarmLog:
    """Logs alarms, at most ALARMS_MAX in a period: whoever causes them may do so as fast as the network is."""

    def __init__(self, label: str, clock: Callable[[], float]) -> None:
        self._label = label
        self._clock = clock
        self._count = 0
        self._until = 0.0

    def tell(self, sentence: str) -> None:
        now = self._clock()
        if now >= self._until:
            self._count, self._until = 0, now + PERIOD_SECONDS
        self._count += 1
        if self._count <= ALARMS_MAX:
            log.error("%s: %s", self._label, sentence)
        if self._count == ALARMS_MAX:
            log.error("%s: further alarms are left out for %.0f s at most", self._label, self._until - now)
