"""Renders the screen as lines of text, for terminals of any size. No information is shown by colour alone."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from datetime import datetime

from rich import get_console
from rich.filesize import decimal
from rich.text import Text

from geraft.admin.command import one_line
from geraft.admin.picture import Figures, headline
from geraft.admin.watcher import ClusterEvent
from geraft.cli.monitoring.columns import COLUMNS, DISPENSABLE_COLUMNS, role_of
from geraft.cli.monitoring.screen import Screen, ScreenPage, TransferPrompt
from geraft.cli.table import render_table
from geraft.cli.times import machine_zone
from geraft.common.versions import describe_cluster_level
from geraft.runtime.reports.status import counted

BLOCKS = " ▁▂▃▄▅▆▇█"
ASCII_BLOCKS = " _.-=+*#"
"""Characters of the plots, the lowest first."""
POINTS = {"committed": 0, "log write": 1, "commit": 2, "lag": 3}
"""Maps the label of each plotted figure to the index of its value in a data point (see watcher.point_of)."""
RECENT_COMMITS = "recent commits/s"
PLOT_WIDTH_MAX = 60
LABEL_WIDTH = 11
FIGURE_WIDTH = 34

KEYS = {
    ScreenPage.MEMBERS: ("up/down choose", "s sort", "Enter details", "t transfer", "? help", "q quit"),
    ScreenPage.MEMBER: ("up/down another one", "t transfer", "Esc back", "? help", "q quit"),
    ScreenPage.HELP: ("Esc back", "q quit"),
}
"""Key hints in the last line. A narrow terminal leaves out the first hints."""
ANSWERS = ("up/down another voter", "n no", "y yes")
HELP = (
    ("up, down", "choose a member"),
    ("Enter", "show its log, snapshots and latencies; Esc goes back"),
    ("s, S", "sort by the next or previous column"),
    ("r", "reverse the order"),
    ("t", "transfer leadership, after a prompt"),
    ("q, Ctrl-C", "quit"),
    ("", ""),
    ("!", "the member has a problem, described in a line below"),
    ("commits/s", "committed entries per second, as known to the member"),
    ("lag", "entries that the member lacks, as known to the leader"),
    ("write ms", "median duration of a write to its log, with the sync"),
    ("waiting", "callers of the member without an answer yet"),
    ("heard", "time since the leader got a message from the member"),
)


def draw(screen: Screen, width: int, height: int, *, blocks: str = BLOCKS) -> Text:
    """Render exactly `height` lines, none wider than `width`. blocks: characters of the plots, the lowest first."""
    foot = [*_message(screen, width), _keys(screen, width)]
    room = max(height - len(foot), 0)
    if screen.page is ScreenPage.HELP:
        lines = [line for key, what in HELP for line in _labelled(key, what, width)]
    elif not screen.picture:
        lines = _wrapped(Text(f"asking {', '.join(screen.seeds)} ..."), width)
    elif screen.page is ScreenPage.MEMBER:
        lines = _member(screen, width, blocks)
    else:
        lines = _members(screen, width, room, blocks)
    lines = lines[:room]
    shown = [*lines, *[Text()] * (room - len(lines)), *foot][-height:]
    for line in shown:
        line.truncate(width)
    return Text("\n", no_wrap=True, overflow="crop").join(shown)


def _wrapped(text: Text, width: int) -> list[Text]:
    return list(text.wrap(get_console(), max(width, 1)))


def _labelled(label: str, text: str, width: int) -> list[Text]:
    """Format a label and the text beside it, in as many lines as needed."""
    lines = _wrapped(Text(text), width - LABEL_WIDTH) or [Text()]
    return [Text.assemble((f"{label if not at else '':<{LABEL_WIDTH}}", "bold"), line) for at, line in enumerate(lines)]


# The foot


def _message(screen: Screen, width: int) -> list[Text]:
    """Render the prompt or message. Always returns at least one line, so that the lines above don't move."""
    if screen.prompt is not None:
        return _wrapped(Text(_prompt(screen, screen.prompt), "bold"), width)
    if screen.message:
        return _wrapped(Text(one_line(screen.message), "bold"), width)
    if screen.age_seconds:
        return _wrapped(
            Text(f"these figures are {screen.age_seconds:.0f} s old: some members have not answered since"), width
        )
    return [Text()]


def _prompt(screen: Screen, prompt: TransferPrompt) -> str:
    question = f"Transfer leadership from {prompt.leader_id} to"
    target = next((one for one in screen.picture["members"] if one["id"] == prompt.target), None)
    if target is None:
        return f"{question} the voter with the longest log?"
    if target["role"] == "unreachable":
        return f"{question} {prompt.target}, which does not answer?"
    lag = target["lag_entries"]
    return f"{question} {prompt.target}" + (f", which lacks {counted(lag, 'entry', 'entries')}?" if lag else "?")


def _keys(screen: Screen, width: int) -> Text:
    keys = list(KEYS[screen.page] if screen.prompt is None else ANSWERS)
    while len(keys) > 1 and len("  ".join(keys)) > width:
        del keys[0]
    return Text("  ").join(Text.assemble((key.split(" ")[0], "bold"), key[key.index(" ") :]) for key in keys)


# All members


def _members(screen: Screen, width: int, room: int, blocks: str) -> list[Text]:
    """Render the leader, a row for each member, the problems, and the latest events if there is room."""
    picture = screen.picture
    problems = dict(_problems(picture))
    notes = _notes(picture, problems, width)
    gap = [Text()] if room >= 12 else []  # a low terminal needs the lines for members
    lines = [*_headline(picture, width), *gap]
    left = room - len(lines) - 1 - len(gap)  # for rows and notes, below the heading
    rows = max(left - min(len(notes), left // 2) if gap else left, 1)
    lines += _table(screen, problems.keys(), width, rows, blocks)
    members = len(screen.rows)
    lines += [*(gap if members <= rows else [Text(f"  {rows} of {members} are shown")]), *notes]
    left = room - len(lines) - 1
    if left > 0:
        events = [line for event in screen.events for line in _wrapped(_event(event), width)]
        lines += [Text(), *events[-left:]]
    return lines


def _headline(picture: Figures, width: int) -> list[Text]:
    members, leader_id = picture["members"], picture["leader_id"]
    term = next((member["term"] for member in members if member["id"] == leader_id), 0)
    text = headline(picture["cluster_id"] or "not known", leader_id, term, picture["answering"], len(members))
    return _wrapped(Text(text, "bold" if leader_id else "bold red"), width)


def _problems(picture: Figures) -> Iterable[tuple[str, str]]:
    """Yield the id and the problems of each member that has some."""
    slow = {one["id"]: one["sentence"] for one in picture["slow"]}
    for member in picture["members"]:
        found = list(member["troubles"])
        if picture["leader_id"] and member["role"] != "unreachable":
            has_no_leader = not member["leader_id"] or member["leader_refusal"]
            found = [member["explanation"]] if has_no_leader else found
        found += [slow[member["id"]]] if member["id"] in slow else []
        if found:
            yield member["id"], "; ".join(found)


def _notes(picture: Figures, problems: dict[str, str], width: int) -> list[Text]:
    """Render the state of the cluster, and then each member with problems."""
    who = f"{picture['leader_id']}: " if picture["leader_id"] else ""
    notes = [Text.assemble((who, "bold"), one_line(picture["explanation"]))]
    if picture["state"] != "silent":  # else the explanation covers all members
        notes += [
            Text.assemble((f"{id}: ", "bold"), one_line(problem))
            for id, problem in problems.items()
            if not (id in picture["explanation"] and problem in picture["explanation"])
        ]
        statuses = (
            member | ({"error": ""} if member["role"] == "unreachable" else {}) for member in picture["members"]
        )
        notes.append(Text(one_line(describe_cluster_level(statuses)), "dim"))
    return [line for note in notes for line in _wrapped(note, width)]


def _event(event: ClusterEvent) -> Text:
    clock = f"{datetime.fromtimestamp(event.at, machine_zone()):%H:%M:%S}"
    return Text.assemble((f"{clock}  ", "dim"), (one_line(event.message), "red" if event.kind == "bad" else ""))


def _table(screen: Screen, problems: Iterable[str], width: int, rows_max: int, blocks: str) -> list[Text]:
    """Render the heading and the rows around the cursor. ">" marks the cursor, "!" a member with problems."""
    members = screen.rows
    first = max(min(screen.position - rows_max // 2, len(members) - rows_max), 0)
    cells = {
        name: ["" if (value := column.value(member)) is None else column.text(value) for member in members]
        for name, column in COLUMNS.items()
    }
    names = [name for name, column in COLUMNS.items() if column.is_name]
    dispensable = [name for name in DISPENSABLE_COLUMNS if name != screen.sort]
    titles, *rows = (row.plain for row in render_table(cells, names, width=width - 2, dispensable=dispensable))
    plot_width = min(width - len(titles) - 4, PLOT_WIDTH_MAX)  # without the two marks and a gap

    def recent_commits(member: Figures) -> str:
        if plot_width < len(RECENT_COMMITS):
            return ""
        return "  " + plot([point[0] for point in screen.points.get(member["id"], ())][-plot_width:], blocks)

    heading = Text("  " + titles + (f"  {RECENT_COMMITS}" if plot_width >= len(RECENT_COMMITS) else ""), "dim")
    heading.highlight_words([screen.sort], "not dim bold underline")
    lines = [heading]
    for at, member in list(enumerate(members))[first : first + rows_max]:
        is_chosen = member["id"] == screen.chosen
        marks = (">" if is_chosen else " ") + ("!" if member["id"] in problems else " ")
        style = {"leader": "bold", "unreachable": "red"}.get(member["role"], "")
        line = marks + rows[at] + recent_commits(member)
        lines.append(Text(line, f"{style} reverse" if is_chosen else style))
    return lines


# One member


def _member(screen: Screen, width: int, blocks: str) -> list[Text]:
    """Render the state of one member as text and figures, with plots beside the figures if there is room."""
    picture = screen.picture
    member = next(member for member in picture["members"] if member["id"] == screen.chosen)
    messages = [one_line(member["explanation"])]
    messages += [f"It is slow: {one['sentence']}." for one in picture["slow"] if one["id"] == member["id"]]
    term = f", term {member['term']}" if "term" in member else ""
    lines = [
        *_wrapped(Text(f"{member['id']} at {member['address']}: {role_of(member)}{term}", "bold"), width),
        *(line for message in messages for line in _wrapped(Text(message), width)),
        Text(),
    ]
    points = screen.points.get(member["id"], ())
    for label, figure in _figures(member):
        plotted = ""
        if label in POINTS and (columns := width - LABEL_WIDTH - FIGURE_WIDTH) >= 8:
            plotted = plot([point[POINTS[label]] for point in points][-columns:], blocks)
        lines.append(Text.assemble((f"{label:<{LABEL_WIDTH}}", "bold"), f"{figure:<{FIGURE_WIDTH}}", plotted))
    return lines


def _figures(member: Figures) -> Iterable[tuple[str, str]]:
    lag, heard = member["lag_entries"], member["heard_seconds_ago"]
    yield "lag", "not known" if lag is None else counted(lag, "entry", "entries")
    if heard is not None:
        yield "heard", f"{heard:.1f} s ago by the leader"
    if carrier := member.get("carrier"):
        yield "reached", f"by {carrier}" + ("" if carrier.endswith("TLS") else ", not encrypted")
    if member["role"] == "unreachable":
        return
    committed, applied = member["commits_per_second"], member["applied_per_second"]
    yield "committed", f"{member['commit_index']:,}" + (f", {committed:,.0f}/s" if committed is not None else "")
    yield "applied", f"{member['last_applied']:,}" + (f", {applied:,.0f}/s" if applied is not None else "")
    yield "log", f"{member['log_entries']:,} entries, {decimal(member['log_size_bytes'])}"
    snapshot = f"of entry {member['snapshot_index']:,}, {decimal(member['snapshot_size_bytes'])}"
    yield "snapshot", snapshot if member["snapshot_index"] else "none yet"
    yield "waiting", counted(member["waiting"], "caller")
    yield "answers", f"in {member['answer_ms']:,.1f} ms, process {member['process_id']}"
    for label, name in (("commit", "commit"), ("apply", "apply"), ("log write", "log_write"), ("read", "read_confirm")):
        took = member["latency_ms"][name]
        yield label, f"median {took['p50']:,.1f} ms, 99 % in {took['p99']:,.1f} ms" if took else "nothing just now"


def plot(values: Sequence[float | None], blocks: str = BLOCKS) -> str:
    """Render each value as one character of a bar chart. The largest value gets the highest bar."""
    top = max((value for value in values if value), default=0.0)
    if not top:
        return ""
    return "".join(blocks[math.ceil((value or 0.0) / top * (len(blocks) - 1))] for value in values)
