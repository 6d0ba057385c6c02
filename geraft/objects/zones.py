"""The encoding of a datetime or time with a named zone, which does not depend on the reader's time zone database.

The UTC offsets of the wall time are stored beside the name. A process whose database gives other offsets, or lacks the
zone, uses a StoredZone. Either way the value compares, hashes, prints and encodes alike, so the nodes can't diverge.
"""

from __future__ import annotations

from datetime import UTC, datetime, time, timedelta, timezone, tzinfo
from functools import lru_cache
from typing import Any

from geraft.common.logs import Logger

log = Logger(__name__)

Offsets = tuple[timedelta | None, timedelta | None]
"""The UTC offsets of a wall time with fold=0 and with fold=1. They differ only while the clocks change."""
MICROSECOND = timedelta(microseconds=1)


class StoredZone(tzinfo):
    """Stands for a ZoneInfo that does not give the stored offsets in this process."""

    def __init__(self, key: str, offsets: Offsets) -> None:
        self.key, self._offsets = key, offsets

    def utcoffset(self, moment: datetime | None) -> timedelta | None:
        return self._offsets[moment.fold if moment else 0]

    def dst(self, moment: datetime | None) -> timedelta:
        return timedelta(0)

    def tzname(self, moment: datetime | None) -> str:
        return self.key

    def __reduce__(self) -> tuple[Any, ...]:
        return _stored_zone, (self.key, self._offsets)

    def __str__(self) -> str:
        return self.key

    def __repr__(self) -> str:
        return f"zoneinfo.ZoneInfo(key={self.key!r})"  # an answer may quote a value, and must be equal on all nodes


_stored_zones: dict[tuple[str, Offsets], StoredZone] = {}
"""Python compares the times of a repeated hour as equal only if they have the same tzinfo object."""


def _stored_zone(key: str, offsets: Offsets) -> StoredZone:
    if (key, offsets) not in _stored_zones:
        log.warning(
            "this machine lacks the time zone %r, or has other rules for it than the writer of a stored time. The time"
            " keeps its UTC offset, but arithmetic with it ignores daylight saving: update tzdata on all machines",
            key,
        )
    return _stored_zones.setdefault((key, offsets), StoredZone(key, offsets))


@lru_cache(maxsize=1024)
def _find_zone(key: str) -> tzinfo | None:
    from zoneinfo import ZoneInfo  # here, as few programs need it

    try:
        return ZoneInfo(key)
    except Exception:  # an invalid key, a missing file and a damaged file raise errors of many types
        return None


def _key_of(zone: Any) -> str | None:
    kind = type(zone)
    is_named = kind is StoredZone or (kind.__name__ == "ZoneInfo" and kind.__module__.startswith("zoneinfo"))
    return zone.key if is_named and type(zone.key) is str else None


def _name_of(zone: timezone) -> str | None:
    name = zone.tzname(None)
    return None if name == timezone(zone.utcoffset(None)).tzname(None) else name


def _offsets_of(moment: datetime | time) -> Offsets:
    return moment.replace(fold=0).utcoffset(), moment.replace(fold=1).utcoffset()


def _is_skipped(offsets: Offsets) -> bool:
    """Return whether the clocks skip the wall time. Python would order it differently in a StoredZone."""
    first, second = offsets
    return first is not None and second is not None and first < second


def describe_zone(moment: datetime | time) -> list[Any] | None:
    """Return the parts from which with_zone() restores the zone; None if only the UTC offset is stored."""
    zone = moment.tzinfo
    if zone is UTC and not moment.fold:
        return None
    if type(zone) is timezone:
        name = _name_of(zone)
        if name is None and not (moment.fold and type(moment) is datetime):  # the encoding of a time has its fold
            return None
    elif (name := _key_of(zone)) is None:
        return None
    offsets = _offsets_of(moment)
    numbers = [None if offset is None else offset // MICROSECOND for offset in offsets]
    return None if _is_skipped(offsets) else [type(zone) is not timezone, name, *numbers]


def why_zone_is_lost(moment: datetime | time) -> str:
    """Return why the value would come back with another zone, and what to do; "" if it keeps its zone."""
    zone = moment.tzinfo
    if zone is None or type(zone) is timezone:
        return ""
    if _key_of(zone) is None:
        return (
            f"a {type(moment).__name__} would lose its time zone, a {type(zone).__module__}.{type(zone).__name__}: use"
            " zoneinfo.ZoneInfo(name) or datetime.UTC, as in value.astimezone(UTC)"
        )
    if _is_skipped(_offsets_of(moment)):
        return (
            f"{moment:%Y-%m-%d %H:%M} does not exist in {zone}, as the clocks skip it: pass"
            " value.astimezone(UTC).astimezone(value.tzinfo)"
        )
    return ""


def with_zone[Moment: (datetime, time)](naive: Moment, parts: list[Any]) -> Moment:
    """Give a naive value the zone from describe_zone(). Raises ValueError or TypeError for invalid parts."""
    has_rules, name, *numbers = parts
    first, second = offsets = tuple(None if number is None else number * MICROSECOND for number in numbers)
    fixed = [timezone(offset) for offset in offsets if offset is not None]  # this checks their range
    if not has_rules and fixed:
        return naive.replace(tzinfo=fixed[0] if name is None else timezone(fixed[0].utcoffset(None), name))
    if type(name) is not str or len(fixed) == 1 or _is_skipped((first, second)):
        raise ValueError("no time zone")
    if (zone := _find_zone(name)) is not None and _offsets_of(moment := naive.replace(tzinfo=zone)) == offsets:
        return moment
    return naive.replace(tzinfo=_stored_zone(name, (first, second)))
