"""Kinds of faults in a simulated cluster, and their frequency."""

from __future__ import annotations

import random
from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class Faults:
    """Kinds of faults that may occur in a simulated cluster.

    per_second: the average number of faults per second, 0 for none.
    app_errors: the app raises an exception, and gets the same command again.
    snapshots: a caller requests a snapshot, which the app creates by applying logged commands to the previous snapshot.
    tunings: the election timeout changes on single nodes.
    members: nodes join and leave. Two spare nodes with empty log stores stand by. In the end all nodes are
    members.
    storms: faults occur in planned sequences, to provoke situations that single faults rarely produce. For example,
    each new leader crashes, a node is cut off again and again, or messages are held back and delivered out of order.
    clock_drift: the fraction by which a clock may run faster or slower than true time. Reads with the consistency
    `lease` rely on clocks. So the simulation accepts outdated results from them if two clocks may differ by more than
    Settings.clock_drift_max allows.
    """

    per_second: float = 1.2
    crashes: bool = True
    pauses: bool = True
    partitions: bool = True
    loss: bool = True
    duplicates: bool = True
    reordering: bool = True
    disks: bool = True
    transfers: bool = True
    app_errors: bool = True
    tunings: bool = True
    members: bool = False
    storms: bool = True
    snapshots: bool = True
    clock_drift: float = 0.045

    @staticmethod
    def drawn(rng: random.Random) -> Faults:
        """Choose the kinds of faults and their frequency at random.

        The faults are chosen at random because one mixture of faults can hide a bug that another reveals.
        """

        def some() -> bool:
            return rng.random() < 0.7

        return Faults(
            per_second=rng.choice((0.5, 1.2, 1.2, 3.0)),
            crashes=some(),
            pauses=some(),
            partitions=some(),
            loss=some(),
            duplicates=some(),
            reordering=some(),
            disks=some(),
            transfers=some(),
            app_errors=some(),
            tunings=rng.random() < 0.4,
            storms=rng.random() < 0.8,
            snapshots=some(),
        )
