"""Screen: the content of the monitor's display, and the effect of each key. Needs neither a terminal nor a cluster."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum

from geraft.admin.picture import Figures
from geraft.admin.watcher import ClusterEvent
from geraft.cli.monitoring.columns import COLUMNS, SORTS, sorted_by


class ScreenPage(Enum):
    MEMBERS = "members"
    MEMBER = "member"
    HELP = "help"


@dataclass(frozen=True, slots=True)
class Quit:
    """The user has pressed a key that quits the monitor."""


@dataclass(frozen=True, slots=True)
class TransferConfirmed:
    """The user has confirmed a leadership transfer. target: "" for the voter with the longest log."""

    target: str


@dataclass(slots=True)
class TransferPrompt:
    """The prompt in which the user selects a voter and confirms a leadership transfer.

    targets: the ids of the voters to choose from. "" stands for the voter with the longest log.
    at: the index of the selected target.
    """

    leader_id: str
    targets: Sequence[str]
    at: int

    @property
    def target(self) -> str:
        return self.targets[self.at]


@dataclass(slots=True, kw_only=True)
class Screen:
    """State of the monitor's display. update(), show_transfer_result() and press() change it.

    seeds: the addresses that are polled first.
    picture: the cluster summary from picture_of(), or {} before the first answer.
    points: the data points of the plots, by member id, as in Watcher.points.
    chosen: the id of the member under the cursor.
    message: the text that reports the result of the last key press.
    is_transferring: whether a leadership transfer was requested and its outcome is still unknown.
    age_seconds: the age of the cluster summary if it is unusually old, else 0.
    """

    seeds: Sequence[str] = ()
    picture: Figures = field(default_factory=dict)
    events: Sequence[ClusterEvent] = ()
    points: Mapping[str, Sequence[Sequence[float | None]]] = field(default_factory=dict)
    age_seconds: float = 0.0
    page: ScreenPage = ScreenPage.MEMBERS
    chosen: str = ""
    sort: str = SORTS[0]
    backwards: bool = False
    prompt: TransferPrompt | None = None
    message: str = ""
    is_transferring: bool = False

    @property
    def rows(self) -> list[Figures]:
        """The members in the chosen order."""
        return sorted_by(self.picture.get("members", ()), self.sort, backwards=self.backwards)

    @property
    def position(self) -> int:
        """Index of the cursor among the rows."""
        return next((at for at, member in enumerate(self.rows) if member["id"] == self.chosen), 0)

    def update(self, picture: Figures) -> None:
        """Show a new cluster summary from picture_of().

        A seed that has never answered has no id, and is listed under its address.
        """
        members = [{**member, "id": member["id"] or member["address"]} for member in picture["members"]]
        self.picture = {**picture, "members": members}
        rows = self.rows
        if rows and self.chosen not in [member["id"] for member in rows]:
            self.chosen = rows[0]["id"]
            self.page = ScreenPage.MEMBERS if self.page is ScreenPage.MEMBER else self.page
        if self.prompt is not None and picture["leader_id"] != self.prompt.leader_id:
            self.message = f"{self.prompt.leader_id} is not the leader any more: no transfer was requested"
            self.prompt = None

    def show_transfer_result(self, outcome: str) -> None:
        self.is_transferring = False
        self.message = outcome

    def press(self, key: str) -> Quit | TransferConfirmed | None:
        """Handle a key, given as a character or as a name such as "up".

        Returns the action that the caller must carry out (quit or transfer), or None.
        """
        if self.prompt is not None:
            return self._answer(self.prompt, key)
        if not self.is_transferring:
            self.message = ""
        match key:
            case "q":
                return Quit()
            case "?":
                self.page = ScreenPage.MEMBERS if self.page is ScreenPage.HELP else ScreenPage.HELP
            case "escape" | "backspace" | "left":
                self.page = ScreenPage.MEMBERS
            case "enter" | "right" if self.chosen:
                self.page = ScreenPage.MEMBER
            case "up" | "k":
                self._move(-1)
            case "down" | "j":
                self._move(1)
            case "s" | "S":
                step = 1 if key == "s" else -1
                self.sort = SORTS[(SORTS.index(self.sort) + step) % len(SORTS)]
                self.backwards = False
                self._show_order()
            case "r":
                self.backwards = not self.backwards
                self._show_order()
            case "t":
                self._prompt_transfer()
        return None

    def _move(self, step: int) -> None:
        rows = self.rows
        if rows:
            self.chosen = rows[min(max(self.position + step, 0), len(rows) - 1)]["id"]

    def _show_order(self) -> None:
        first, last = ("a", "z") if COLUMNS[self.sort].is_name else ("the largest", "the smallest")
        if self.backwards:
            first, last = last, first
        self.page = ScreenPage.MEMBERS
        self.message = f"sorted by {self.sort}, from {first} to {last}"

    def _prompt_transfer(self) -> None:
        leader_id = self.picture.get("leader_id", "")
        others = [one["id"] for one in self.picture.get("members", ()) if one["voter"] and one["id"] != leader_id]
        if self.is_transferring:
            self.message = "a transfer was requested already, and its outcome is not known yet"
            return
        if not leader_id:
            self.message = "there is no leader that could transfer leadership"
        elif not others:
            self.message = f"{leader_id} is the only voter: leadership can't be transferred"
        else:
            targets = ["", *others]
            self.prompt = TransferPrompt(leader_id, targets, targets.index(self.chosen) if self.chosen in others else 0)

    def _answer(self, prompt: TransferPrompt, key: str) -> TransferConfirmed | None:
        """Handle a key at the prompt. Only "y" confirms it."""
        match key:
            case "y" | "Y":
                self.prompt = None
                self.is_transferring = True
                self.message = f"asking {prompt.leader_id} to transfer leadership ..."
                return TransferConfirmed(prompt.target)
            case "n" | "N" | "q" | "escape":
                self.prompt = None
                self.message = f"{prompt.leader_id} remains the leader"
            case "up" | "left" | "k":
                prompt.at = (prompt.at - 1) % len(prompt.targets)
            case "down" | "right" | "j":
                prompt.at = (prompt.at + 1) % len(prompt.targets)
        return None
