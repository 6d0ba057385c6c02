"""KeyAuthorizer: the only place that enforces the cluster's access rules for keys.

The leader checks writes before it proposes them. The node that answers a read checks it after process_read has run. So
a new rule takes effect at once: no later write that breaks it is accepted, and no later answer reveals a protected key.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from geraft.app import RaftApp
from geraft.calls.requests import Call, CallKind
from geraft.common.logs import audit
from geraft.common.no_ops import return_none
from geraft.errors import AccessDenied
from geraft.feeds.items import FeedItem, FeedPage
from geraft.names import printable
from geraft.pb import geraft_pb2 as pb
from geraft.rights import _ALL_KEYS_ON_TRIAL, AccessRules, Key, keys_reader
from geraft.threads.native import monotonic

LOG_INTERVAL_SECONDS = 60.0
"""Minimum time between two log lines about the same client and kind of access."""
CLIENTS_REMEMBERED_MAX = 1000
"""Maximum number of clients whose last log line is remembered."""


class KeyAuthorizer:
    """Decides which keys clients may read and write. Any thread.

    rules: returns the access rules after the last applied entry; None if there are none.
    """

    def __init__(self, app: RaftApp | None = None, rules: Callable[[], AccessRules | None] = return_none) -> None:
        self._keys_of = keys_reader(app)
        self.rules = rules
        self._logged_at: dict[tuple[str, str], float] = {}

    def refusal(self, rules: AccessRules, call: Call) -> AccessDenied | None:
        """Return the error for a call that the rules forbid; None if they permit it."""
        caller = call.caller
        if caller is None or not caller.client:
            return None
        kind = call.kind
        if kind is CallKind.MARK_FEED:
            refusal = rules.refuses_feed(caller.client, pb.FeedMark.FromString(call.message).name)
            if refusal is not None:
                self._log_refusal(caller.client, "write")
            return refusal
        writes = kind is CallKind.APPLY or kind is CallKind.COMMIT or kind is CallKind.LEASE
        if not writes and kind is not CallKind.READ:
            return None
        keys = None if kind is CallKind.LEASE else self._keys_of(call.message, writes)
        refusal = rules.refusal(caller.client, keys, is_command=writes)
        if refusal is not None and not (keys and all(key is _ALL_KEYS_ON_TRIAL for key in keys)):
            self._log_refusal(caller.client, "write" if writes else "read")
        return refusal

    def refusal_to_wait(self, rules: AccessRules | None, call: Call, names: list[str | None]) -> AccessDenied | None:
        """Return the error for a call that waits for changes of keys which its client may not read; None if the call
        is allowed.

        names: the names of the keys that the call waits for. None in the list stands for any key.
        """
        if rules is None or call.caller is None or not call.caller.client:
            return None
        keys = [Key("", begins=True) if name is None else Key(name) for name in names]
        refusal = rules.refusal(call.caller.client, keys, is_command=False)
        if refusal is not None:
            self._log_refusal(call.caller.client, "read")
        return refusal

    def _log_refusal(self, client: str, access: str) -> None:
        """Log a refusal, without the key. Logs at most once per interval, as a program may retry without end."""
        now = monotonic()
        if now - self._logged_at.get((client, access), -LOG_INTERVAL_SECONDS) >= LOG_INTERVAL_SECONDS:
            if len(self._logged_at) >= CLIENTS_REMEMBERED_MAX:
                self._logged_at = {}
            self._logged_at[client, access] = now
            audit.warning("client %s was not allowed to %s a key, by the rules for keys", printable(client), access)

    def visible(self, page: FeedPage, client: str) -> FeedPage:
        """Return the page without the commands for keys that the client may not read.

        client: the client's name in the access rules; "" for a caller without restrictions.
        """
        rules = self.rules()
        if rules is None or not client:
            return page
        return page._replace(items=[item for item in page.items if self._may_see(rules, client, item)])

    def _may_see(self, rules: AccessRules, client: str, item: FeedItem) -> bool:
        keys = self._keys_of(item.command, True)
        seen: Sequence[Key] | None = None if keys is None else [key._replace(writes=False) for key in keys]
        return rules.refusal(client, seen, is_command=False) is None
