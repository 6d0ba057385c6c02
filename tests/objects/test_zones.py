"""A time keeps its named zone from feature level 8 on, and no entry depends on a node's time zone database."""

from __future__ import annotations

import copy
import struct
from datetime import UTC, datetime, time, timedelta, timezone
from functools import cache
from io import BytesIO
from itertools import product
from typing import Any
from zoneinfo import ZoneInfo

import pytest

import geraft
from geraft.errors import FeatureLevelTooLow, Refused
from geraft.objects import zones
from geraft.objects.calls import pack_batch, pack_call, seal_method
from geraft.objects.values import Malformed, pack, unpack
from geraft.structures import Structures
from geraft.testing.memory import MemoryCluster

BERLIN = ZoneInfo("Europe/Berlin")
MEETING = datetime(2027, 1, 11, 9, tzinfo=BERLIN)
IN_BERLIN = [
    datetime(2026, month, day, hour, minute, tzinfo=BERLIN, fold=fold)
    for (month, day), (hour, minute), fold in product([(1, 5), (10, 25)], [(1, 50), (2, 10), (2, 40), (3, 5)], [0, 1])
]
MOMENTS = [*IN_BERLIN, *(one.astimezone(zone) for one in IN_BERLIN for zone in (UTC, ZoneInfo("Europe/Paris")))]
ZONE_FILE = b"TZif2" + bytes(15) + struct.pack(">6l", 0, 0, 0, 0, 1, 4) + struct.pack(">lBB", 3600, 0, 0) + b"CET\0"
"""One half of the file of a zone without transitions (tzfile(5))."""


@pytest.fixture(params=["no zones", "no Berlin", "Berlin without summer time"])
def use_other_database(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Any:
    """A function after whose call this process has another time zone database."""

    def find(key: str) -> ZoneInfo | None:
        if key != BERLIN.key:
            return None if request.param == "no zones" else ZoneInfo(key)
        if request.param != "Berlin without summer time":
            return None
        return ZoneInfo.from_file(BytesIO(2 * ZONE_FILE + b"\nCET-1\n"), key)

    return lambda: monkeypatch.setattr(zones, "_find_zone", cache(find))


def test_stored_meeting_follows_daylight_saving() -> None:
    meetings = MemoryCluster(Structures).object().dict("meetings")
    meetings["board"] = MEETING
    assert (meetings["board"] + timedelta(weeks=26)).astimezone(UTC) == datetime(2027, 7, 12, 7, tzinfo=UTC)


def test_times_behave_alike_with_any_database(use_other_database: Any) -> None:
    def observe() -> list[Any]:
        moments = unpack(pack(MOMENTS))
        comparisons = [(one == other, one < other) for one, other in product(moments, moments)]
        return [comparisons, [(hash(one), repr(one), one.utcoffset()) for one in moments], pack(moments)]

    expected = observe()
    use_other_database()
    in_summer = unpack(pack(MEETING.replace(month=7)))
    assert type(in_summer.tzinfo) is zones.StoredZone and copy.deepcopy(in_summer).tzinfo is in_summer.tzinfo
    assert observe() == expected


def test_nodes_with_different_databases_reach_the_same_state(use_other_database: Any) -> None:
    def run() -> list[Any]:
        cluster = MemoryCluster(Structures)
        store = cluster.object()
        for number, key in enumerate([*MOMENTS, time(9, tzinfo=BERLIN), time(9), time(9, tzinfo=ZoneInfo("UTC"))]):
            store.dict("by time").set(key, number, ttl_seconds=number % 3 * 10 or None)
            store.set("times").add(key)
        store.list("times in order").extend(MOMENTS)
        store.list("times in order").sort()
        cluster.pass_time(15)
        hash = cluster.app.state_hash(cluster.index, False)
        snapshot = cluster.app.snapshot()
        cluster.app.restore(snapshot)
        return [snapshot, hash, cluster.app.state_hash(cluster.index, False)]

    expected = run()
    assert type(expected[1]) is bytes and expected[1] == expected[2]
    use_other_database()
    assert run() == expected


@pytest.mark.parametrize("value", [MEETING, time(tzinfo=BERLIN), [time(tzinfo=timezone(timedelta(hours=1), "CET"))]])
def test_named_zone_is_refused_until_level_8(value: Any) -> None:
    cluster = MemoryCluster(Structures, feature_level=7)
    store = cluster.object()
    store.dict("meetings")["utc"] = MEETING.astimezone(UTC)
    index = cluster.index
    for write in (
        store.dict_increase,
        store.dict_increase.later,
        store.dict_increase.commit,
        lambda *one: store.dict_increase.many([one]),
    ):
        with pytest.raises(FeatureLevelTooLow, match=r"astimezone\(UTC\)"):
            write("meetings", value, 1)
    assert cluster.index == index
    cluster.app.feature_level_raised(8)
    store.dict("meetings")["board"] = value
    assert repr(store.dict("meetings")["board"]) == repr(value)


@pytest.mark.parametrize("padding", ["", "x" * 5000])
def test_node_at_level_7_takes_a_named_zone_for_an_unknown_extension(padding: str) -> None:
    cluster, method = MemoryCluster(Structures, feature_level=7), Structures.dict_increase
    call = pack_call(seal_method("Structures", method), method, method.bind(("counts", (MEETING, padding), 1), {}))
    for command in (call, pack_batch([call])):
        with pytest.raises(Refused, match="this is no command of a Structures: an extension that geraft does not"):
            cluster.apply(command)


def test_values_without_a_named_zone_have_the_bytes_of_0_8_0() -> None:
    values = [MEETING.astimezone(UTC), MEETING.replace(tzinfo=None, fold=1), time(9, tzinfo=UTC, fold=1)]
    assert pack(values).hex() == (
        "93c7140207eb010b08000000000000000000000000000000c70c0207eb010b09"
        + "00000000000001d80409000000000000010000000000000000"
    )


class Calendar(Structures):
    def __init__(self) -> None:
        super().__init__()
        self.note: Any = None

    @geraft.command
    def plan(self) -> None:
        self.dict("meetings")["board"] = [MEETING, bytearray(b"agenda")]
        self.note = bytearray(b"note")

    @geraft.query
    def has_bytes(self) -> bool:
        return type(self.note) is bytes


def test_old_call_stores_what_it_stored_under_its_release() -> None:
    cluster = MemoryCluster(Calendar, feature_level=7)
    calendar = cluster.object()
    cluster.apply(pack_call(seal_method("Calendar", Calendar.plan), Calendar.plan, ()))
    cluster.app.feature_level_raised(8)
    offset_only = MEETING.replace(tzinfo=timezone(timedelta(hours=1)))
    assert repr(calendar.dict("meetings")["board"]) == repr([offset_only, b"agenda"])
    assert calendar.has_bytes()


@pytest.mark.parametrize(
    "zone",
    [[], [True, 5, 0, 0], [True, "UTC", 0, None], [True, "UTC", 0, 1], [True, "UTC", "a", 0], [False, 5, 0, 0]],
)
def test_invalid_zone_is_malformed(zone: list[Any]) -> None:
    packed = pack([pack(MEETING.replace(tzinfo=None))[3:], *zone])
    with pytest.raises(Malformed):
        unpack(b"\xc7" + bytes([len(packed), 8]) + packed)
