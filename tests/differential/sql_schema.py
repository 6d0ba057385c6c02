"""The tables, indexes, triggers and views that generated SQL creates, changes and drops."""

from __future__ import annotations

COLUMNS = "name TEXT, body, n INTEGER, at TEXT"
"""All ordinary tables have these columns and `id`, so that each generated statement fits each of them."""

PARENTS = f"(id INTEGER PRIMARY KEY, {COLUMNS}, UNIQUE (name, n))"
TABLES = {
    "items": [f"(id INTEGER PRIMARY KEY, {COLUMNS})", f"(id INTEGER PRIMARY KEY AUTOINCREMENT, {COLUMNS})"],
    "parents": [PARENTS],
    "children": [
        f"(id INTEGER PRIMARY KEY, {COLUMNS}, FOREIGN KEY (n) REFERENCES parents ON DELETE {action} ON UPDATE CASCADE)"
        for action in ("CASCADE", "CASCADE", "SET NULL", "RESTRICT")
    ],
    "others": [
        f"(id, {COLUMNS}, PRIMARY KEY (id)) WITHOUT ROWID",
        f"(id UNIQUE ON CONFLICT REPLACE, {COLUMNS}, size AS (length(body)) STORED, brief AS (trim(name)))",
        f"(id INTEGER PRIMARY KEY, {COLUMNS}, made DEFAULT CURRENT_TIMESTAMP, CHECK (instr(name, 'vote') <> 1))",
        f"(id INTEGER PRIMARY KEY, {COLUMNS}, FOREIGN KEY (n) REFERENCES others ON DELETE SET NULL)",
        "(id INTEGER PRIMARY KEY, name TEXT COLLATE NOCASE, body ANY, n INT, at TEXT) STRICT",
    ],
}
"""The definitions that a table may have."""
VIRTUAL_TABLES = {
    "search4": ["fts4(name, body)", "fts4(name, body, tokenize=unicode61, prefix='2')", "fts3(name, body)"],
    "search5": ["fts5(name, body)", "fts5(name, body, tokenize='porter', prefix=2)", "fts5(name, body, detail=column)"],
    "boxes": ["rtree(id, low, high)", "rtree_i32(id, low, high)"],
}
CHANCE = (
    "CREATE TABLE chance (id INTEGER PRIMARY KEY, number DEFAULT (random()), bytes DEFAULT (randomblob(8)),"
    " at DEFAULT (strftime('%f', 'now')))"
)
"""Plain sqlite3 has other values in this table, so only replicas of geraft compare it."""

INDEXED = (
    *("(name)", "(n, name DESC)", "(body)", "(lower(name))", "(datetime(at))", "(date(at, '+1 day'), n)"),
    *("(length(body)) WHERE n > 3", "(printf('%s%s', name, body))", "(trim(body), instr(body, 'a'))"),
    "(replace(name, 'a', 'b') COLLATE NOCASE)",
)
TRIGGERS = (
    "AFTER INSERT ON items BEGIN INSERT INTO search4 (name, body) VALUES (new.name, new.body); END",
    "AFTER UPDATE OF body ON items BEGIN UPDATE search5 SET body = new.body WHERE rowid = new.id; END",
    "AFTER DELETE ON items BEGIN DELETE FROM search4 WHERE rowid = old.id;"
    " DELETE FROM search5 WHERE rowid = old.n; END",
    "AFTER INSERT ON others BEGIN UPDATE parents SET body = printf('%s;%s', new.name, new.body) WHERE id = new.n; END",
    "BEFORE INSERT ON children WHEN new.id % 9 = 0 BEGIN SELECT raise(ABORT, 'no ninth child'); END",
    "BEFORE UPDATE ON others WHEN new.n = 3 BEGIN SELECT raise(ROLLBACK, 'not three'); END",
    "BEFORE DELETE ON parents WHEN old.id % 5 = 0 BEGIN SELECT raise(IGNORE); END",
    "AFTER DELETE ON children BEGIN REPLACE INTO chance (id) VALUES (old.id % 20); END",
    "AFTER UPDATE ON parents BEGIN INSERT INTO search5 (name) VALUES (new.name);"
    " UPDATE items SET n = changes(), body = last_insert_rowid() WHERE id = new.id; END",
)
VIEW = (
    "CREATE VIEW IF NOT EXISTS recent AS SELECT id, name, body, n, at FROM items WHERE id > 10",
    "CREATE TRIGGER IF NOT EXISTS through_view INSTEAD OF INSERT ON recent BEGIN"
    " REPLACE INTO items (id, name, body) VALUES (new.id, upper(new.name), new.body); END",
)
ADDED_COLUMNS = (
    *("", "TEXT DEFAULT 'new'", "INTEGER NOT NULL DEFAULT 0", "DEFAULT 1 CHECK ({} > 0)", "REFERENCES parents"),
    *("AS (length(name))", "AS (n + 1) NOT NULL", "UNIQUE", "DEFAULT (1 + 1)"),
)
