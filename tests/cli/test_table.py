"""The table renderer of geraft status and geraft monitor."""

from __future__ import annotations

from typing import Any

from geraft.cli.table import render_table

COLUMNS = {"id": ["n1", "日本"], "term": ["7", "12345"], "state": ["leads", "follows n1 and fetches a snapshot"]}


def lines(**options: Any) -> list[str]:
    rows = render_table(COLUMNS, ("id", "state"), **options)
    return [line.rstrip() for row in rows for line in row.plain.splitlines()]


def test_columns_are_aligned_by_their_width_in_a_terminal() -> None:
    assert lines() == ["id     term  state", "n1        7  leads", "日本  12345  follows n1 and fetches a snapshot"]


def test_dispensable_columns_are_left_out_until_the_table_fits() -> None:
    assert lines(width=11, dispensable=("state", "term")) == ["id     term", "n1        7", "日本  12345"]
    assert lines(width=10, dispensable=("state", "term")) == ["id", "n1", "日本"]


def test_last_column_wraps_below_itself() -> None:
    assert lines(width=35, wraps_last=True)[2:] == ["日本  12345  follows n1 and fetches", "             a snapshot"]
