"""Renders tables as lines of text, for all verbs that print one."""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence

from rich import get_console
from rich.text import Text

GAP = "  "
WRAPPED_WIDTH_MIN = 20
"""Minimum width of a wrapped column. A terminal with less room breaks the lines itself."""


def render_table(
    columns: Mapping[str, Sequence[str | Text]],
    left_aligned: Container[str],
    *,
    width: int | None = None,
    dispensable: Sequence[str] = (),
    wraps_last: bool = False,
) -> list[Text]:
    """Return the heading and then one Text for each row.

    columns: the cells by heading. left_aligned: headings of the columns that are not aligned to the right. width: the
    available width, None for no limit. dispensable: columns to leave out, in this order, until the table fits.
    wraps_last: continue long cells of the last column in further lines, within the Text of their row.
    """
    cells = {name: [Text.assemble(cell) for cell in (name, *column)] for name, column in columns.items()}
    widths = {name: max(cell.cell_len for cell in column) for name, column in cells.items()}
    for name in dispensable:
        if width is not None and sum(widths.values()) + len(GAP) * (len(widths) - 1) > width:
            del widths[name]
    *others, last = widths
    if wraps_last and width is not None:
        indent = sum(widths[name] + len(GAP) for name in others)
        widths[last] = min(widths[last], max(width - indent, WRAPPED_WIDTH_MIN))
        line_break = Text("\n" + " " * indent)
        cells[last] = [line_break.join(cell.wrap(get_console(), widths[last])) for cell in cells[last]]
    for name, size in widths.items():
        for cell in cells[name]:
            pad = cell.pad_right if name in left_aligned else cell.pad_left
            pad(max(size - cell.cell_len, 0))
    return [Text(GAP).join(row) for row in zip(*(cells[name] for name in widths), strict=True)]
