"""Warns when a process opens a directory again with an edited class, while the node still runs the earlier class."""

from __future__ import annotations

import os
from contextlib import suppress
from weakref import ref

from geraft.common.logs import Logger
from geraft.node.opened_node import OpenedNode
from geraft.objects.class_outline import Outline, edited_names, outline_of

log = Logger(__name__)

_opened: dict[ref[OpenedNode], EditCheck] = {}
"""The results of geraft.open that may run their node, oldest first. Unlike a WeakKeyDictionary, the dict can be copied
while another thread adds to it."""


class EditCheck:
    """The check for one call of geraft.open. Create it before the node starts, as commands may change class attributes.

    kind: the replicated class, or the class of another app.
    """

    def __init__(self, directory: str, kind: type) -> None:
        self._directory = os.path.realpath(directory)
        self._kind = kind
        self._outline: Outline | None = None
        with suppress(Exception):  # an unusual class must not fail the start for the sake of a warning
            self._outline = outline_of(kind)

    def on_opened(self, node: OpenedNode, *, may_run_node: bool) -> None:
        """Log a warning if the node keeps other code than this call has passed, and record the call."""
        earlier = None if node.running else self._find_call_in_effect()
        if earlier is not None and (names := self._edits_since(earlier)):
            log.warning(
                "the edit of %s (%s) has no effect on node %s, which runs the class of an earlier geraft.open until it"
                " restarts. Restart its process, such as the notebook's kernel. From then on, end the cell with"
                ' node.stop() for each node: see "Editing a class in a notebook" in docs/data/changing-a-class.md',
                self._kind.__name__,
                ", ".join(names),
                node.id,
            )
        if may_run_node:
            _opened[ref(node, lambda reference: _opened.pop(reference, None))] = self

    def _edits_since(self, earlier: EditCheck) -> list[str]:
        """Return the edited attributes. Another class is no edit: a database URL attaches with a placeholder."""
        if earlier._outline is None or self._outline is None or earlier._kind.__name__ != self._kind.__name__:
            return []
        return edited_names(earlier._outline, self._outline)

    def _find_call_in_effect(self) -> EditCheck | None:
        """Return the check of the call that runs the node in this process.

        Without such a call, return the check of the oldest call that is not stopped. That call has started the node
        process, or is the next to take the node over.
        """
        oldest = None
        for reference, check in _opened.copy().items():
            node = reference()
            if node is not None and check._directory == self._directory and not node._has_ended():
                if node.running:
                    return check
                oldest = oldest or check
        return oldest


os.register_at_fork(after_in_child=_opened.clear)
