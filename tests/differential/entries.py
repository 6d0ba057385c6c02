"""Entry, Machine and Difference: the types that generators and replicas share."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from itertools import zip_longest
from typing import TYPE_CHECKING, Any, NamedTuple

from geraft.app import LogTime, RaftApp
from geraft.errors import AnswerLost, Refused
from geraft.words import in_words

if TYPE_CHECKING:
    from differential.reference import Reference

SHOWN_CHARACTERS = 160


class Check(Enum):
    """What replicas compare at an entry without a command."""

    HASH = "incremental hash"
    FULL_HASH = "hash computed from the whole state"
    STATE = "state"


@dataclass(slots=True)
class Entry:
    """One entry of a generated log, with the results of the reference replica.

    level: the feature level from this entry on. command: None for an entry that only raises the level, lets time pass
    or checks the state. verdict: about a costly command; None if the log has none. answer: bytes, or the message of a
    Refused. state: by the names of its parts.
    """

    index: int
    level: int
    time: LogTime
    command: bytes | None = None
    check: Check | None = None
    verdict: bool | None = None
    answer: bytes | str | None = None
    deadline: float | None = None
    hash: bytes | None = None
    state: dict[str, Any] | None = None


class Machine(NamedTuple):
    """A state machine under test.

    make_caller: returns a function that makes one generated call. read_state: returns the state as a user can read it,
    by the names of its parts. decode: returns the result in an answer, or raises its error. own_replicas: further
    classes of InterruptedReplica for this machine.
    """

    name: str
    make_app: Callable[[], RaftApp]
    make_caller: Callable[[Reference], Callable[[], None]]
    read_state: Callable[[Any], dict[str, Any]]
    decode: Callable[[bytes], Any]
    own_replicas: tuple[type[Any], ...] = ()

    def outcome(self, answer: bytes | str) -> Any:
        """Return the result that the caller gets, or the exception."""
        if isinstance(answer, str):
            return Refused(answer)
        try:
            return self.decode(answer)
        except Exception as error:
            return error


class Difference(Exception):
    """A replica differs from the reference at the entry of this index."""

    def __init__(self, index: int, description: str) -> None:
        super().__init__(index, description)
        self.index = index
        self.description = description


class Finding(NamedTuple):
    """A difference of one replica. details: its last interruptions, or the traceback of an error."""

    replica: str
    index: int
    description: str
    details: str = ""


def describe(entry: Entry) -> str:
    """Return the beginning of the entry's command in words."""
    assert entry.command is not None
    return (in_words(entry.command) or repr(entry.command))[: 2 * SHOWN_CHARACTERS]


def is_failure(outcome: Any) -> bool:
    """Return whether the caller got an error that says that the call had no effect."""
    return isinstance(outcome, Exception) and not isinstance(outcome, AnswerLost)


def contrast(expected: Any, found: Any) -> str:
    """Describe two values by the place at which they begin to differ."""
    if type(expected) is type(found) is dict:
        for name in {**expected, **found}:
            if repr(expected.get(name)) != repr(found.get(name)):
                return f"in {name}: {contrast(expected.get(name), found.get(name))}"
    texts = [repr(expected), repr(found)]
    equal = next((place for place, pair in enumerate(zip_longest(*texts)) if pair[0] != pair[1]), 0)
    start = max(equal - SHOWN_CHARACTERS // 2, 0)
    expected_text, found_text = (("..." if start else "") + text[start : start + SHOWN_CHARACTERS] for text in texts)
    return f"the reference has {expected_text}, this replica {found_text}"
