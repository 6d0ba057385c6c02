"""Finding: one problem, and what to do about it."""

from __future__ import annotations

from typing import NamedTuple


class Finding(NamedTuple):
    """One problem that the diagnosis has found.

    about: the location of the problem, such as "disk" or the id of a node.
    message: a description of the problem.
    advice: what the operator should do.
    serious: whether the problem can cause a loss of data or an outage.
    """

    about: str
    message: str
    advice: str
    serious: bool = True


def with_unit(value: float, unit: str) -> str:
    """Format a value with its unit and a metric prefix, such as "3.2 ms" or "120 GB"."""
    for factor, prefix in ((1e9, "G"), (1e6, "M"), (1e3, "k"), (1, ""), (1e-3, "m"), (1e-6, "µ"), (1e-9, "n")):
        if value >= factor:
            return f"{value / factor:.3g} {prefix}{unit}"
    return f"0 {unit}"
