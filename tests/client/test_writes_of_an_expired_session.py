"""A write keeps the id of the session in which it was first sent."""

from __future__ import annotations

from typing import Any

from geraft.calls.requests import CallKind, SessionWrite
from geraft.client.session import WriteSession
from geraft.errors import NothingHappened, OutcomeUnknown, SessionExpired
from geraft.pb import geraft_pb2 as pb
from geraft.threads.native import monotonic


def test_repeated_write_of_an_old_session_carries_no_answers_of_the_new_one() -> None:
    """Numbers restart in the new session. The old session would apply the new acknowledgements to its own numbers, and
    delete the result of this write."""
    sent: list[SessionWrite] = []
    sessions = iter((10, 20))

    def attempt(kind: CallKind, command: bytes, name: SessionWrite, deadline: float) -> Any:
        if kind is CallKind.OPEN_SESSION:
            return pb.OpenSessionRep(session=next(sessions)).SerializeToString()
        if command == b"late" and not sent:
            sent.append(name)
            for _ in range(3):  # writes of other threads, before the answer is lost
                write(b"others")
            raise OutcomeUnknown("the connection broke")
        if command == b"late":
            sent.append(name)
        elif name.session == 10:
            raise SessionExpired("session 10 has expired")
        return b""

    def write(command: bytes) -> None:
        session.write(CallKind.APPLY, command, monotonic() + 20)

    session = WriteSession(attempt, lambda error: isinstance(error, NothingHappened))
    write(b"late")
    assert sent == [SessionWrite(10, 1, 1), SessionWrite(10, 1, 0)]
