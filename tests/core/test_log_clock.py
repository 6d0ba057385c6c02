"""The time of the log follows a majority of clocks. Each server measures by its own clock."""

from __future__ import annotations

import pytest
from core_servers import configuration

from geraft.core.entries import EntryTime
from geraft.core.log_time import LeaderClock, LogClock
from geraft.core.settings import Settings

SECOND_US = 1_000_000


def clock_of(id: str = "1", elapsed_us: int = 0) -> LogClock:
    return LogClock(id=id, latest=EntryTime(elapsed_us), settings=Settings())


def test_leaders_time_continues_while_a_minority_is_down() -> None:
    """Otherwise no lock and no session would expire until the minority is back."""
    clock = LeaderClock(clock_of(), 100.0)
    clock.record_elapsed("2", 10 * SECOND_US)
    assert clock.elapsed_us(110.0, configuration("12345")) == pytest.approx(0.3 * SECOND_US), "2 and we are no majority"
    assert clock.elapsed_us(110.0, configuration("123")) == 10 * SECOND_US


@pytest.mark.parametrize(("has_entries", "lost_seconds"), [(False, 0.0), (True, 1.2)])
def test_repeated_stalls_lose_less_time_than_one_of_them(has_entries: bool, lost_seconds: float) -> None:
    """The followers go on measuring the time that the leader has dropped, which leaves room for the next stall."""
    clock, voters = LeaderClock(clock_of(), 0.0), configuration("123")
    for stall in range(1, 101):
        now_seconds = 1.5 * stall
        clock.elapsed_us(now_seconds, voters)
        if has_entries:
            clock.stamp(now_seconds, voters)
        clock.record_elapsed("2", round(now_seconds * SECOND_US))
    assert clock.stamp(150.0, voters).elapsed_us == pytest.approx((150 - lost_seconds) * SECOND_US, abs=5)


def test_applied_time_stays_valid_under_the_next_leader() -> None:
    clock = clock_of()
    clock.record_applied(EntryTime(5 * SECOND_US))
    clock.record_last_entry(2, EntryTime(SECOND_US))  # its leader had not yet read the time of its snapshot
    assert clock.latest.elapsed_us == 5 * SECOND_US


def test_follower_reports_time_by_its_own_clock() -> None:
    """If followers repeated the leader's time, a leader whose clock leaps would have a majority behind it."""
    clock = clock_of("2")
    assert clock.follow_leader(3, 5 * SECOND_US, 100.0) == 5 * SECOND_US
    assert clock.follow_leader(3, 3600 * SECOND_US, 101.0) == 6 * SECOND_US
    assert clock.follow_leader(3, 3601 * SECOND_US, 102.0) == 7 * SECOND_US


def test_follower_restarts_its_measurement_for_each_leader() -> None:
    """Log time stands still without a leader, so earlier measurements would be ahead."""
    clock = clock_of("2")
    clock.follow_leader(3, 5 * SECOND_US, 100.0)
    assert clock.follow_leader(4, 6 * SECOND_US, 160.0) == 6 * SECOND_US
    assert clock.follow_leader(4, 7 * SECOND_US, 161.0) == 7 * SECOND_US


def test_calendar_is_that_of_the_last_entry() -> None:
    """After a restart the app reports entries from before the calendar stepped back, and the node may lead soon."""
    clock = LogClock(id="1", latest=EntryTime(10 * SECOND_US, 1_000 * SECOND_US), settings=Settings())
    clock.advance_to(EntryTime(5 * SECOND_US, 9_000 * SECOND_US))
    assert clock.latest == EntryTime(10 * SECOND_US, 1_000 * SECOND_US)
    clock.advance_to(EntryTime(11 * SECOND_US, 900 * SECOND_US))
    assert clock.latest == EntryTime(11 * SECOND_US, 900 * SECOND_US)
