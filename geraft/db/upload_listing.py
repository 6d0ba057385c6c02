"""Lists one directory of the uploads, at a cost that does not depend on the files within its subdirectories.

Directories are only the prefixes of the names in the table `files`. Reading these names in their order is fastest while
most of them are new entries of the directory. Otherwise one search for each entry skips the rest of a subdirectory.
"""

from typing import Any

NAMES_FIRST = 16
"""Number of names that the first query reads. Each further round reads twice as many."""
SEARCHES_PER_NAME = 8
"""Number of searches that follow for each name that a round has read, if most of these names were not new entries."""

# Both queries return up to ?4 names, from the name ?3 on, as one text. ?1 is the directory's prefix, which the names
# lack, and ?2 is the position that follows it. No name contains two adjacent slashes.
_NEXT_NAMES = """
SELECT group_concat(entry, '//') FROM (
    SELECT substr(name, ?2) AS entry FROM files WHERE name >= ?1 || ?3 AND name < ?1 || x'ff' ORDER BY name LIMIT ?4
)
"""
_FIRST_NAME_OF_EACH_ENTRY = """
WITH RECURSIVE steps(entry) AS (
    SELECT (SELECT substr(name, ?2) FROM files WHERE name >= ?1 || ?3 AND name < ?1 || x'ff' ORDER BY name LIMIT 1)
    UNION ALL
    SELECT (
        SELECT substr(name, ?2) FROM files
        WHERE name >= ?1 || CASE instr(entry, '/')
            WHEN 0 THEN entry || char(1) ELSE substr(entry, 1, instr(entry, '/') - 1) || '0'
        END AND name < ?1 || x'ff' ORDER BY name LIMIT 1
    ) FROM steps WHERE entry NOT NULL LIMIT ?4
)
SELECT group_concat(entry, '//') FROM steps
"""


def list_directory(connection: Any, prefix: str) -> tuple[list[str], list[str]]:
    """Return the sorted names of a directory's subdirectories, and those of its files. Call it within a transaction.

    prefix: the directory's name with a slash at its end; "" for the root.
    """
    directories: list[str] = []
    files: list[str] = []
    query, start, names_max = _NEXT_NAMES, "", NAMES_FIRST
    while True:
        limit = names_max if query is _NEXT_NAMES else SEARCHES_PER_NAME * names_max
        ((joined,),) = connection.execute(query, (prefix, len(prefix) + 1, start, limit)).fetchall()
        names = joined.split("//") if joined else []
        count_before = len(directories) + len(files)
        directories += {name.partition("/")[0]: None for name in names if "/" in name}
        files += [name for name in names if "/" not in name]
        if len(names) < limit:
            return sorted(directories), sorted(files)
        start = _start_after(max(names))
        if 2 * (len(directories) + len(files) - count_before) <= limit:
            query = _FIRST_NAME_OF_EACH_ENTRY
        else:
            query, names_max = _NEXT_NAMES, 2 * names_max


def _start_after(name: str) -> str:
    """Return the lowest name that follows this file, or the whole subdirectory in which it is."""
    first, slash, _ = name.partition("/")
    return first + ("0" if slash else "\x01")  # 0 follows the slash, and no name contains a null character
