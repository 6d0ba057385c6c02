"""Logs a command that the app does not know. If the app knows none of the log's commands, the log may be that of
another app, so snapshots are blocked to keep compaction from deleting its data."""

from __future__ import annotations

from geraft.common.logs import Logger
from geraft.errors import StorageForeign


class UnknownCommandGuard:
    """Logs the first unknown command, and blocks snapshots until the app has applied a known one.

    If an app knows no command at all, the data directory most likely belongs to another app. A snapshot would then hold
    none of the log's data, and compaction would delete the log, so the data would be lost.

    The argument knows_any of the methods is whether any command of the log has changed the state.
    """

    def __init__(self, log: Logger) -> None:
        self._log = log
        self.reason = ""
        """Why the first unknown command is unknown; "" if there was none."""

    def report(self, reason: str, advice: str, *, knows_any: bool) -> None:
        if self.reason:
            return
        self.reason = reason
        kept = (
            "" if knows_any else ". No snapshot is made until the app has applied a known command, so nothing is lost"
        )
        self._log.error("the log contains a command that is left out, as %s. %s%s", reason, advice, kept)

    def check_snapshot(self, *, knows_any: bool) -> None:
        """Raise StorageForeign if no snapshot may be made, because the log seems to belong to another app.

        Call this before making a snapshot.
        """
        if self.reason and not knows_any:
            raise StorageForeign(f"the log seems to be that of another app, so it is not compacted: {self.reason}")
