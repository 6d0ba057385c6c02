"""The rule for calls below feature level 8 whose effect depends on a user's class (docs/internals/hazards.md).

The log has no outcome for such a call. If it runs again, an edited class computes other data, and whatever it keeps in
a global variable is lost with the next snapshot. A node can detect neither, so the operator has to rule both out.
"""

from __future__ import annotations

from geraft.common.accepted_edits import VARIABLE
from geraft.errors import ClassEdited


def old_call_error(class_name: str, index: int) -> ClassEdited:
    """Return the error for an old call in the entry at `index`, which the operator has not accepted."""
    return ClassEdited(
        f"entry {index} calls a command of {class_name}, and was written by geraft 0.8.0 or earlier, which stored no"
        " outcomes. No snapshot includes it. Nothing is lost. Either run geraft 0.8.0, stop all writes, and run"
        " `geraft snapshot` for each node, or make a full backup with it. Or, if the class is unedited since that call"
        f" and keeps no data in global variables or class attributes, set {VARIABLE}={class_name} once to run the"
        " calls again. See docs/operations/upgrades.md"
    )


def old_pop_error(class_name: str, index: int) -> ClassEdited:
    """Return the error for a pop whose result depends on the fields of a dataclass."""
    return ClassEdited(
        f"entry {index} pops one of several members with equal scores from a sorted set of dataclasses. Below feature"
        " level 8 their order depends on their fields, so an edit could lose a member. Nothing is lost. Give the"
        f" dataclasses the fields that the nodes had at that entry, and set {VARIABLE}={class_name} for all processes"
        " until the upgrade is complete. See docs/operations/upgrades.md"
    )
