"""Internal. Chaos: real node processes under load and faults, and a check of all recorded calls. `geraft chaos` runs
it.

plan.py      the faults, their times and their targets, all determined by one seed
faults.py    applies the faults: signals to processes; links cut, slowed and broken
callers.py   the load: callers that write and read, outside of the nodes and within
history.py   the recorded calls, on disk, so that they survive a SIGKILL
run.py       Chaos: runs all of it together, and reports the result
"""

from geraft.testing.chaos.callers import Load
from geraft.testing.chaos.history import read_history
from geraft.testing.chaos.plan import KINDS, Fault, make_plan
from geraft.testing.chaos.run import Chaos, ChaosOutcome, ChaosSetting

__all__ = [
    "KINDS",
    "Chaos",
    "ChaosOutcome",
    "ChaosSetting",
    "Fault",
    "Load",
    "make_plan",
    "read_history",
]
