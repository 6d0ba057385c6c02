"""The defaults of optional callbacks: functions that ignore their arguments and return a constant."""

from __future__ import annotations


def do_nothing(*_: object) -> None:
    pass


def return_none(*_: object) -> None:
    return None


def return_false(*_: object) -> bool:
    return False


def return_true(*_: object) -> bool:
    return True


def return_zero(*_: object) -> int:
    return 0


def return_empty_text(*_: object) -> str:
    return ""


def return_empty_tuple(*_: object) -> tuple[()]:
    return ()
