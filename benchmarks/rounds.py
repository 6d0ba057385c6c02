"""Measures several sites in alternating rounds, and prints their figures and ratios."""

from __future__ import annotations

import statistics
from collections import defaultdict
from collections.abc import Callable, Iterable

from web_worker import format_ratio


def compare[SiteT](
    title: str,
    sites: dict[str, SiteT],
    measurements: Iterable[Callable[[SiteT], dict[str, float]]],
    pairs: Iterable[tuple[str, str]],
    rounds: int,
) -> None:
    """Print a table with the median of the rounds for each site, and the ratio for each pair of sites.

    measurements: each runs one turn of a site, and returns its figures by row.
    pairs: the names of a ratio's numerator and denominator. A pair is left out unless both are in `sites`.
    """
    pairs = [pair for pair in pairs if set(pair) <= sites.keys()]
    _print_row(f"\n{title:28}", sites, map(" / ".join, pairs))
    for measure in measurements:
        rows: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
        for number in range(rounds):
            for name in reversed(sites) if number % 2 else sites:
                for row, figure in measure(sites[name]).items():
                    rows[row][name].append(figure)
        for row, figures in rows.items():
            medians = [f"{statistics.median(figures[name]):.1f}" for name in sites]
            _print_row(f"  {row:26}", medians, [format_ratio(figures[name], figures[other]) for name, other in pairs])


def _print_row(title: str, figures: Iterable[str], ratios: Iterable[str]) -> None:
    print(title, *(f"{figure:>10}" for figure in figures), *(f" {ratio:>22}" for ratio in ratios))
