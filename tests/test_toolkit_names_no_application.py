"""The lower packages of the toolkit name no application, neither in their code nor in their comments."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

PACKAGE = Path(__file__).resolve().parent.parent / "geraft"
CHECKED = ("core", "runtime", "transport", "storage", "replicated")

MODULES = "objects|structures|kv|sql|pages|db"
APPLICATION = re.compile(
    rf"geraft\.(?:{MODULES})\b|\b(?:{MODULES})/|database|page.?store|write.?lease(?!_file)|user.{{0,3}}class"
    r"|replicated.?(?:object|class)|object.?app|structures|key.?value|django|flask|class.?edited|outcomes\)?-",
    re.IGNORECASE,
)

FORMATS = {
    # The status on the wire, whose classes are public.
    "runtime/reports/status.py": r"(?s:class DatabaseStatus:.*?\n\n\n)|.*(?:DatabaseStatus|databases|KeyValueApp).*",
    # A field of the lease file.
    "storage/lease_file.py": r".*database_index.*",
    "runtime/reads/lease_publisher.py": r"\.database_index",
    # The names of files in a node's directory.
    "storage/node_files.py": r"\|databases/",
    "storage/set_aside.py": r'"databases"',
    "storage/ownership.py": r"outcomes\)-",
    # Public errors: the message with which SQLite reports a full disk, and the error that ends a start.
    "runtime/disk_reserve.py": r'"database or disk is full',
    "runtime/applying/retries.py": r"ClassEdited",
}
"""For each file, the text that may name an application, as it belongs to a released format."""

OWN_DATABASES = re.compile(r"storage/(?:sqlite\w*|rocksdb|disk)\.py")
"""The log stores that are databases themselves, and use that word in this sense."""


def mentions(name: str, source: str) -> list[str]:
    """Return the words by which the source of a file below geraft/ names an application."""
    if name in FORMATS:
        source = re.sub(FORMATS[name], "", source)
    if OWN_DATABASES.fullmatch(name):
        source = re.sub("database", "", source, flags=re.IGNORECASE)
    return APPLICATION.findall(f"{name}\n{source}")


def test_toolkit_names_no_application() -> None:
    names = [path.relative_to(PACKAGE).as_posix() for part in CHECKED for path in (PACKAGE / part).rglob("*.py")]
    assert len(names) > 100
    found = {name: mentions(name, (PACKAGE / name).read_text()) for name in names}
    assert {name: words for name, words in found.items() if words} == {}


@pytest.mark.parametrize("name", FORMATS)
def test_each_exception_is_needed(name: str) -> None:
    assert mentions("core/other.py", (PACKAGE / name).read_text())


@pytest.mark.parametrize(
    ("name", "source"),
    [
        ("runtime/loop/node_loop.py", "if self.extension.databases is not None:"),
        ("runtime/loop/node_loop.py", "# as pages/leases/ expects"),
        ("runtime/startup/lifecycle.py", "if parts.user_class: ..."),
        ("runtime/loop/write_leases.py", ""),
        ("core/log.py", '"""For a user\'s class."""'),
        ("storage/sqlite.py", "# geraft.sql relies on this"),
        ("runtime/disk_reserve.py", "self._databases = None"),
    ],
)
def test_mention_is_detected(name: str, source: str) -> None:
    assert mentions(name, source)
