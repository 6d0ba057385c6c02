"""SQL values and expressions: functions on short and long values of all types."""

from __future__ import annotations

from random import Random
from typing import Any

WORDS = ("raft", "log", "Leader", "term", "vote", "snapshot", "Zoë", "quorum", "entry", "näh")
ODD_VALUES = (
    *(None, "", " padded ", "7", "7.0", "a\0b", "%_", "\U0001f600", '{"a": [1, 2]}', "2027-01-15 12:00:00"),
    *(0, -1, 2**62, -(2**63), 0.1, -0.0, 1e308, b"", b"raft", b"\xff\0\xfe"),
)
LONG_BYTES = (9_000, 17_000, 40_000, 140_000)
FUNCTIONS = (
    *("{} || {}", "{} + {}", "{} * {}", "{} = {}", "coalesce({}, {})", "nullif({}, {})", "max({}, {})", "abs({})"),
    *("printf('%s%s', {}, {})", "format('%s, %d', {}, {})", "printf('%Q %.2f', {}, {})", "printf('%.*c', 20000, {})"),
    *("upper({})", "lower({})", "length({})", "hex({})", "quote({})", "typeof({})", "unicode({})", "round({}, 1)"),
    *("substr({}, 2, 17000)", "substr({}, -3)", "instr({}, {})", "replace({}, {}, 'new')", "replace({}, 'a', '')"),
    *("trim({})", "ltrim({}, 'ra t')", "rtrim({}, substr({}, 1, 60))", "{} LIKE '%ra_t%'", "{} GLOB '*o[gt]*'"),
    *("CAST({} AS TEXT)", "CAST({} AS BLOB)", "CAST({} AS NUMERIC)", "CASE WHEN {} THEN {} ELSE zeroblob(20000) END"),
    *(
        "json_quote(hex({}))",
        "json_array(quote({}), quote({}))",
        "json_object('a', quote({})) ->> 'a'",
        "json_valid({})",
    ),
    "(SELECT group_concat(part, '-') FROM (SELECT {} AS part UNION ALL SELECT {}))",
    *("date(length({}) * 86400, 'unixepoch', '+1 month')", "strftime('%Y %j ' || hex({}), '2027-03-01')"),
)
CONSTANTS = (
    *("datetime('now')", "date('now', '-1 day')", "unixepoch('now')", "CURRENT_TIMESTAMP", "typeof(random())"),
    *("length(randomblob(20000))", "(SELECT count(*) FROM items)", "(SELECT max(body) FROM parents)"),
    "(SELECT length(group_concat(body)) FROM items)",
)


class Expressions:
    """Draws expressions. Their values are parameters, which `take` returns. Each log has its share of long values.

    shape: decides the text of a statement; with the same seed it is repeated with other values.
    """

    def __init__(self, random: Random) -> None:
        self._random = random
        self.shape = Random(0)
        self._long_share = random.choice((0.001, 0.003, 0.015))
        self._parameters: dict[str, Any] = {}

    def take(self, sql: str) -> tuple[str, dict[str, Any]]:
        """Return the statement with the parameters that were drawn since the last call."""
        parameters, self._parameters = self._parameters, {}
        return sql, parameters

    def bind(self, value: Any) -> str:
        name = f"p{len(self._parameters)}"
        self._parameters[name] = value
        return f":{name}"

    def text(self) -> str:
        random = self._random
        if random.random() < self._long_share:
            (size_bytes,) = random.choices(LONG_BYTES, (8, 8, 3, 1))
            part = " ".join(f"{random.choice(WORDS)}{random.randrange(300)}" for _ in range(100)) + " "
            return part * (size_bytes // len(part))
        return " ".join(random.choices(WORDS, k=random.choice((1, 1, 2, 3, 30))))

    def value(self) -> Any:
        draw = self._random.random()
        return (
            self.text()
            if draw < 0.6
            else self._random.randrange(50)
            if draw < 0.75
            else self._random.choice(ODD_VALUES)
        )

    def expression(self, columns: tuple[str, ...] = (), depth: int = 0) -> str:
        random = self.shape
        draw = random.random()
        if draw < (0.65, 0.25, 0)[depth]:
            template = random.choice(FUNCTIONS)
            return f"({template.format(*(self.expression(columns, depth + 1) for _ in range(template.count('{}'))))})"
        if draw > 0.95:
            return random.choice(CONSTANTS)
        return random.choice(columns) if columns and random.random() < 0.5 else self.bind(self.value())
