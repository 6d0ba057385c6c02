"""What a client may ask about rules: who may do what with keys."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable
from typing import TYPE_CHECKING

from geraft.calls.requests import in_ms
from geraft.pb import geraft_pb2 as pb
from geraft.rights import AccessRule, checked_rule, decode_rule, encode_rule
from geraft.threads.native import monotonic

if TYPE_CHECKING:
    from geraft.client.gateway import Gateway, Metadata


class RightsCalls(ABC):
    """The part of a Client that makes rules for others."""

    _for: Metadata
    """As of a MembershipCalls."""

    @property
    @abstractmethod
    def _gateway(self) -> Gateway: ...

    @abstractmethod
    def _deadline(self, timeout_seconds: float | None) -> float: ...

    def access(self, timeout_seconds: float | None = None) -> tuple[AccessRule, ...]:
        """The rules for what clients may do with keys, by their names. Needs the role admin, as the next two."""
        deadline = self._deadline(timeout_seconds)
        address = self._gateway.anyone(deadline).address
        answer = self._gateway.ask(address, "GetAccess", pb.GetAccessReq(), pb.GetAccessRep, deadline)
        return tuple(map(decode_rule, answer.rules))

    def set_access(
        self,
        client: str,
        *,
        read: Iterable[str] = (),
        write: Iterable[str] = (),
        timeout_seconds: float | None = None,
    ) -> None:
        """Let a client, by the name in his certificate or of his token, do this with keys and nothing else.

        read: he may read the keys that begin with one of these; write: read and write them. "" stands for all keys, and
        "*" in place of the name for all clients who have no rule. In force when this returns, in the place of the rule
        that he had. Raises ConfigError, NothingHappened errors, OutcomeUnknown, and Rejected where nobody proves who he
        is.
        """
        self._set_access(encode_rule(checked_rule(client, read, write)), timeout_seconds)

    def drop_access(self, client: str, timeout_seconds: float | None = None) -> None:
        """Take a client's rule back, so that he may do what "*" or his role allows; none there is no error."""
        self._set_access(pb.AccessRule(client=checked_rule(client).client, dropped=True), timeout_seconds)

    def _set_access(self, rule: pb.AccessRule, timeout_seconds: float | None) -> None:
        deadline = self._deadline(timeout_seconds)
        request = pb.SetAccessReq(rule=rule, timeout_ms=in_ms(deadline - monotonic()))
        address = self._gateway.anyone(deadline).address
        self._gateway.ask(
            address, "SetAccess", request, pb.SetAccessRep, deadline, changes_something=True, metadata=self._for
        )
