"""RightsCalls: access rules, which define what each client may do with keys."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable
from typing import TYPE_CHECKING

from geraft.calls.requests import timeout_in_ms
from geraft.pb import geraft_pb2 as pb
from geraft.rights import AccessRule, checked_rule, decode_rule, encode_rule
from geraft.threads.native import monotonic

if TYPE_CHECKING:
    from geraft.client.remote_route import RemoteRoute


class RightsCalls(ABC):
    """The part of Client for access rules."""

    @abstractmethod
    def _remote(self) -> RemoteRoute: ...

    @abstractmethod
    def _deadline(self, timeout_seconds: float | None) -> float: ...

    def access(self, timeout_seconds: float | None = None) -> tuple[AccessRule, ...]:
        """Return the access rules by client name. Requires the access role "admin", as set_access and drop_access
        do."""
        deadline, route = self._deadline(timeout_seconds), self._remote()
        answer = route.ask_any(
            deadline,
            lambda at, until: route.gateway.requests.ask(at, "GetAccess", pb.GetAccessReq(), pb.GetAccessRep, until),
        )
        return tuple(map(decode_rule, answer.rules))

    def set_access(
        self,
        client: str,
        *,
        read: Iterable[str] = (),
        write: Iterable[str] = (),
        timeout_seconds: float | None = None,
    ) -> None:
        """Restrict a client to the given keys. The rule replaces an earlier one, and is in force when this call
        returns.

        client: the name in the client's certificate, or the name of its token. "*" stands for all clients without their
            own rule.
        read: prefixes of the keys that the client may read. "" means all keys.
        write: prefixes of the keys that the client may read and write.

        To list or watch a prefix, a client needs the right to read all keys with that prefix. Reading a named feed
        counts as a write, because it moves the feed's stored position. So the client needs the right to write the key
        that has the same name as the feed. A feed without a name needs no such right. A feed omits commands for keys
        that the client may not read. Rules are replicated, and survive a recovery and a restored backup. Calls that a
        rule forbids are logged once a minute for each client, without the key.

        Can raise ConfigError, OutcomeUnknown or a subclass of NothingHappened. Raises Rejected if the nodes do not
        authenticate clients.
        """
        self._set_access(encode_rule(checked_rule(client, read, write)), timeout_seconds)

    def drop_access(self, client: str, timeout_seconds: float | None = None) -> None:
        """Delete the access rule of a client.

        Afterwards the default rule "*" applies to the client. If there is no default rule, only the client's access
        role restricts it. Deleting a rule that does not exist is not an error.
        """
        self._set_access(pb.AccessRule(client=checked_rule(client).client, dropped=True), timeout_seconds)

    def _set_access(self, rule: pb.AccessRule, timeout_seconds: float | None) -> None:
        deadline = self._deadline(timeout_seconds)
        request = pb.SetAccessReq(rule=rule, timeout_ms=timeout_in_ms(deadline - monotonic()))
        route = self._remote()
        address = route.choose_server(deadline)
        route.gateway.requests.ask(
            address, "SetAccess", request, pb.SetAccessRep, deadline, changes_something=True, metadata=route.metadata
        )
