"""Commands in a log that are none of its app's."""

from __future__ import annotations

from geraft.common.logs import Logger
from geraft.errors import StorageForeign


class LeftOut:
    """Tells once that an app has left out commands, and has them kept while it knows nothing else.

    For then the directory is most likely that of another app. The log is cut behind a snapshot, so one that holds
    nothing of it would lose all. knows_any: whether the state has come of anything in the log.
    """

    def __init__(self, log: Logger) -> None:
        self._log = log
        self.reason = ""
        """Why the first one was, "" if none was."""

    def tell(self, reason: str, what_to_do: str, *, knows_any: bool) -> None:
        if self.reason:
            return
        self.reason = reason
        kept = (
            "" if knows_any else ". No snapshot is made before a command of its own comes: nothing is lost until then"
        )
        self._log.error("the log has a command that is left out, as %s. %s%s", reason, what_to_do, kept)

    def check_snapshot(self, *, knows_any: bool) -> None:
        """To be called before one is made that the log may be cut behind. Raises StorageForeign."""
        if self.reason and not knows_any:
            raise StorageForeign(f"the log seems to be that of another app, and nothing of it is lost: {self.reason}")
