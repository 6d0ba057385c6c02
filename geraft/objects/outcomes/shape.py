"""Shape: the names of the attributes that come from the log, by which a node notices a renamed attribute."""

from __future__ import annotations

from typing import NamedTuple

OWN_SNAPSHOT = "own snapshot"
"""The name under which a state holds the result of the class's own snapshot(). No real attribute has a space."""


def structure_mark(name: str) -> str:
    """Return the name by which a Shape lists a structure that __init__ fills."""
    return f"structure {name}"


class Shape(NamedTuple):
    """What the log has recorded about the attributes of an object. An outcome carries it whenever it changes.

    stored: the attributes whose values, or whose deletion, come from the log, and the marks of the structures of
    __init__ that do. Any other attribute still has the initial value of this process, and is in no snapshot.
    initialised: those of the existing attributes that the __init__ of the last leader sets.
    """

    stored: frozenset[str] = frozenset()
    initialised: frozenset[str] = frozenset()

    def encode(self) -> list[list[str]]:
        return [sorted(self.stored), sorted(self.initialised)]

    @classmethod
    def decode(cls, encoded: list[list[str]]) -> Shape:
        return cls(*map(frozenset, encoded))

    def why_unfit(self, kind: type, initial_names: frozenset[str]) -> str:
        """Return why a class would show wrong data for this shape, and the remedy; "" if it fits.

        initial_names: the attributes that its __init__ sets.
        """
        if OWN_SNAPSHOT in self.stored and not hasattr(kind, "restore"):
            return (
                f"the data was stored by {kind.__name__}.snapshot(), and the class has no restore() to read it."
                " Nothing is lost: define restore() again, and keep it until a command has run without snapshot()"
            )
        dropped, added = self.initialised - initial_names, initial_names - self.stored
        if not (dropped and added):
            return ""
        old, new = min(dropped), min(added)
        return (
            f"{kind.__name__}.__init__ no longer sets the stored attribute {old}, and sets the new attribute {new},"
            " which would begin without data. Nothing is lost. To rename an attribute, set both in __init__, call a"
            f" command that does `self.{new} = self.{old}` and `del self.{old}`, and only then remove self.{old} from"
            " __init__. If the two are unrelated, set both until any command has run"
        )
