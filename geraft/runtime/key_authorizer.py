"""Judge: holds clients to the rules for keys that the cluster has agreed on. The one place where that is done.

Writes are judged by the leader, before they are proposed, and reads by who answers them, after the app was asked: so no
write is taken, and nothing is told that was written, after a rule has forbidden it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from geraft.app import RaftApp
from geraft.calls.requests import Call, CallKind
from geraft.common.logs import audit
from geraft.errors import AccessDenied
from geraft.feeds.items import FeedItem, Page
from geraft.names import printable
from geraft.rights import AccessRules, Key, keys_reader
from geraft.threads.native import monotonic

TOLD_SECONDS = 60.0
"""So often at most it is logged that a client may not do something."""
TOLD_MAX = 1000
"""Clients of whom it is remembered when that was."""


class Judge:
    """Says what clients may do with keys. For any thread.

    rules: gives those in force, as far as the app of this node is; None while nobody has one.
    """

    def __init__(self, app: RaftApp | None = None, rules: Callable[[], AccessRules | None] = lambda: None) -> None:
        self._keys_of = keys_reader(app)
        self.rules = rules
        self._told_at: dict[tuple[str, str], float] = {}

    def refusal(self, rules: AccessRules, call: Call) -> AccessDenied | None:
        """Why the caller may not have that done; None if he may."""
        caller = call.caller
        if caller is None or not caller.client:
            return None
        kind = call.kind
        writes = kind is CallKind.APPLY or kind is CallKind.COMMIT
        if not writes and kind is not CallKind.READ:
            return None
        refusal = rules.refusal(caller.client, self._keys_of(call.message, writes), is_command=writes)
        if refusal is not None:
            self._tell(caller.client, "write" if writes else "read")
        return refusal

    def _tell(self, client: str, did: str) -> None:
        """Log it, without the key; seldom, as a program may try again and again."""
        now = monotonic()
        if now - self._told_at.get((client, did), -TOLD_SECONDS) >= TOLD_SECONDS:
            if len(self._told_at) >= TOLD_MAX:
                self._told_at = {}
            self._told_at[client, did] = now
            audit.warning("client %s was not allowed to %s a key, by the rules for keys", printable(client), did)

    def visible(self, page: Page, client: str) -> Page:
        """The page without the commands for keys that the client may not read. client: as of a Caller."""
        rules = self.rules()
        if rules is None or not client:
            return page
        return page._replace(items=[item for item in page.items if self._may_see(rules, client, item)])

    def _may_see(self, rules: AccessRules, client: str, item: FeedItem) -> bool:
        keys = self._keys_of(item.command, True)
        seen: Sequence[Key] | None = None if keys is None else [key._replace(writes=False) for key in keys]
        return rules.refusal(client, seen, is_command=False) is None
