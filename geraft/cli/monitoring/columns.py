"""Columns of the table of members, and the order of its rows."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from rich.filesize import decimal

from geraft.admin.picture import Figures


class Column(NamedTuple):
    """One column of the table.

    value: returns the column's value for a member, or None if it is unknown.
    text: formats the value.
    is_name: whether the values are names, which are sorted in ascending order. Numbers are sorted in descending order.
    """

    value: Callable[[Figures], Any]
    text: Callable[[Any], str] = "{:,}".format
    is_name: bool = False


def role_of(member: Figures) -> str:
    """Return the role in one word."""
    if member["role"] == "follower" and not member["voter"]:
        return "learner"
    return str(member["role"]).replace("_", "-")


def _of(name: str) -> Callable[[Figures], Any]:
    return lambda member: member.get(name)


def _write_ms(member: Figures) -> float | None:
    latency = member.get("latency_ms", {}).get("log_write")
    return latency["p50"] if latency else None


COLUMNS: Mapping[str, Column] = {
    "member": Column(_of("id"), str, is_name=True),
    "address": Column(_of("address"), str, is_name=True),
    "role": Column(role_of, str, is_name=True),
    "term": Column(_of("term"), str),
    "log": Column(_of("last_log_index")),
    "applied": Column(_of("last_applied")),
    "commits/s": Column(_of("commits_per_second"), "{:,.0f}".format),
    "lag": Column(_of("lag_entries")),
    "write ms": Column(_write_ms, "{:,.1f}".format),
    "answer ms": Column(_of("answer_ms"), "{:,.1f}".format),
    "waiting": Column(_of("waiting")),
    "heard": Column(_of("heard_seconds_ago"), "{:,.1f} s".format),
    "log size": Column(_of("log_size_bytes"), decimal),
    "snapshot": Column(_of("snapshot_size_bytes"), decimal),
}
DISPENSABLE_COLUMNS = (
    *("snapshot", "log size", "answer ms", "applied", "log", "term", "address"),
    *("waiting", "heard", "write ms", "commits/s", "lag", "role"),
)
"""Columns that a narrow terminal leaves out, in this order."""
SORTS = ("member", "role", "commits/s", "lag", "write ms", "waiting", "heard")
"""Columns by which the rows can be sorted, in the order in which the key "s" selects them."""


def sorted_by(members: Sequence[Figures], name: str, *, backwards: bool) -> list[Figures]:
    """Sort the members by a column: names ascending, numbers descending, unknown values last.

    backwards: reverse the order of the known values.
    """
    column = COLUMNS[name]
    known = [member for member in members if column.value(member) is not None]
    unknown = [member for member in members if column.value(member) is None]
    return sorted(known, key=column.value, reverse=column.is_name == backwards) + unknown
