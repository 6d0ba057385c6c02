"""The simulator detects a numbered write that is applied twice, or answered in two ways."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from geraft.errors import GeraftError, SessionExpired
from geraft.replicated.cluster_state import ClusterState
from geraft.replicated.encoding import decode_session_write
from geraft.replicated.sessions import SessionAnswer, _Session
from geraft.testing.simulation import Simulation, SimulationFailed

pytestmark = pytest.mark.slow

Write = Callable[[bytes, int], bytes]
sound_apply = ClusterState.apply


def forget_everything(table: ClusterState, index: int, encoded: bytes, write: Write) -> SessionAnswer | GeraftError:
    for session in table.sessions._sessions.values():
        session.answers.clear()
    return sound_apply(table, index, encoded, write)


def drop_answers_of_other_sessions(
    table: ClusterState, index: int, encoded: bytes, write: Write
) -> SessionAnswer | GeraftError:
    """Wrong: keeps only the newest answer of all sessions."""
    apart = decode_session_write(encoded)
    for id, session in table.sessions._sessions.items():
        if apart is not None and apart[0] != id:
            session.answers.clear()
    return sound_apply(table, index, encoded, write)


def answer_with_new_index(table: ClusterState, index: int, encoded: bytes, write: Write) -> SessionAnswer | GeraftError:
    """Wrong: answers a repeated write with its own index."""
    outcome = sound_apply(table, index, encoded, write)
    return outcome._replace(index=index) if isinstance(outcome, SessionAnswer) else outcome


def apply_in_expired_sessions(
    table: ClusterState, index: int, encoded: bytes, write: Write
) -> SessionAnswer | GeraftError:
    outcome = sound_apply(table, index, encoded, write)
    apart = decode_session_write(encoded)
    if isinstance(outcome, SessionExpired) and apart is not None:
        return SessionAnswer(index, write(apart[3], index))
    return outcome


def keep_nothing_over_the_limit(session: _Session, number: int, answer: SessionAnswer) -> None:
    """Wrong: deletes the write together with its answer."""
    if session.answer_bytes_max > 0:
        session.answers[number] = answer


MUTATIONS: dict[str, tuple[type, str, Any, int]] = {
    "a repeated write is applied again": (ClusterState, "apply", forget_everything, 3),
    "one session makes the table forget the others": (ClusterState, "apply", drop_answers_of_other_sessions, 3),
    "a repeated write gets a new answer": (ClusterState, "apply", answer_with_new_index, 3),
    "a write of an expired session is applied": (ClusterState, "apply", apply_in_expired_sessions, 24),
    "a write is forgotten with its answer": (_Session, "keep", keep_nothing_over_the_limit, 28),
}
"""Each with the seed that found it last, which is tried first."""
SEEDS = 60
"""Number of seeds to try, as a change of the code may require another one."""


@pytest.mark.parametrize("name", MUTATIONS, ids=lambda name: name.replace(" ", "-"))
def test_a_broken_table_is_found(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    owner, method, broken, likely = MUTATIONS[name]
    monkeypatch.setattr(owner, method, broken)
    with pytest.raises(SimulationFailed, match=r"applied twice|is answered|never would|feeds"):
        for seed in (likely, *range(1, SEEDS + 1)):
            Simulation(seed).run(replay=False)
