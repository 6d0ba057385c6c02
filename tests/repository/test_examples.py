"""Every example of the documentation is run by a test, or is marked as output.

The word behind its fence selects the test:
python    run here, or by the test that PLAYED names
console   commands with their output, all run by tests/integration/test_tutorials.py
sh        commands for other machines: checked here for existing commands, options, targets and files
text      output or a drawing. Commands in it begin with "$ ", and are checked in the same way
"""

from __future__ import annotations

import re
import shlex
import tomllib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import Mock

import click
import pytest

import geraft
import geraft.sql
from geraft import FileStorage, MemoryStorage, RaftNode, Refused, SimpleRaftApp, to_raft_app
from geraft.cli import main
from geraft.cli.site_defaults import option_defaults
from geraft.client import Client
from geraft.core.entries import Ballot, EntryBatch, EntryKind
from geraft.feeds import Compacted
from geraft.kv import KeyValueApp
from geraft.sites import Site
from geraft.structures import Structures
from geraft.testing import determinism
from geraft.testing.certificates import Certificates
from geraft.testing.cluster import free_addresses
from geraft.testing.memory import MemoryCluster

ROOT = Path(__file__).resolve().parents[2]
PAGES = {
    str(page.relative_to(ROOT)): page.read_text()
    for pattern in (
        "*.md",
        "docs/**/*.md",
        "plugins/*/README.md",
        "benchmarks/README.md",
        "examples/README.md",
        "tests/*.md",
    )
    for page in sorted(ROOT.glob(pattern))
    if page.parent != ROOT / "docs" / "reference"  # its blocks are signatures
}
PLAYED = {
    "README.md": "tests/repository/test_readme.py",
    "docs/toolkit/experimental.md": "tests/integration/test_groups.py",
    "docs/sites/move-in.md": "plugins/geraft-django/tests/test_django_moved_site.py",
    "docs/data/structures.md": "tests/structures/test_structures_page.py",
    "docs/sites/django.md": "plugins/geraft-django/tests/test_django_site.py",
    "docs/sites/flask.md": "plugins/geraft-flask/tests/test_flask_extension.py",
    "docs/sites/uploads.md": "plugins/geraft-flask/tests/test_flask_uploads.py",
    "docs/sites/web-servers.md": "tests/integration/web_sites.py",
    "plugins/geraft-django/README.md": "plugins/geraft-django/tests/test_django_site.py",
    "plugins/geraft-flask/README.md": "plugins/geraft-flask/tests/test_flask_extension.py",
}
"""Pages whose Python examples are all run by a test of their own."""
LANGUAGES = {"python", "console", "sh", "text", "toml", "nginx", "yaml", "ini"}
OTHERS = {"audit", "my-alarm", "tasks", "web", "worker"}
"""Verbs of plugins."""
SITE_PAGES = {"docs/operations/set-up.md", "docs/operations/practice.md"}
"""Pages whose commands run in the directory of a site, which provides the defaults of their options."""


class Block(NamedTuple):
    page: str
    line: int
    language: str
    text: str

    def __str__(self) -> str:
        return f"{self.page}:{self.line}"


BLOCKS = [
    Block(page, text.count("\n", 0, found.start()) + 1, found[1], found[2])
    for page, text in PAGES.items()
    for found in re.finditer(r"^```(.*)\n((?:.*\n)*?)```$", text, re.MULTILINE)
]


def is_run_here(block: Block) -> bool:
    is_file = re.match(r"# [\w/]+\.py\n", block.text) and "```console" in PAGES[block.page]  # the tutorials run it
    needs_stubs = "RaftStub(" in block.text  # tests/integration/test_toolkit_pages.py runs it
    is_site = block.text.startswith("# site_with_node.py\n")
    needs_server = is_site and block.page == "docs/toolkit/state-machine.md"  # tests/integration/web_sites.py runs it
    is_run_elsewhere = block.page in PLAYED or is_file or needs_stubs or needs_server
    return block.language == "python" and not is_run_elsewhere


def test_every_code_block_names_its_kind() -> None:
    assert ("docs/data/objects.md", "python") in {(block.page, block.language) for block in BLOCKS}
    assert [str(block) for block in BLOCKS if block.language not in LANGUAGES] == []
    for page, text in PAGES.items():
        prose = re.sub(r"^```(.*\n)*?```$", "", text, flags=re.MULTILINE)
        assert re.findall(r"\n\n    (\S.*)", prose) == [], f"{page}: a block without a fence does not say what it is"


def test_pages_with_their_own_tests_are_read_by_those_tests() -> None:
    for page, test in PLAYED.items():
        assert Path(page).name in (ROOT / test).read_text(), test


def typed(block: Block) -> Iterator[list[str]]:
    """Return the words of each command, without shell syntax."""
    text = re.sub(r" *\\\n *", " ", block.text)
    prompt = "" if block.language == "sh" else r"\$ "
    for line in re.findall(rf"^{prompt}(\S.*)$", text, re.MULTILINE):
        words: list[str] = []
        for word in [*shlex.split(line, comments=True), ";"]:
            if word in ("|", "&", "&&", ";") or re.match(r"\d?>", word):
                if words:
                    yield words
                words = []
            elif words or not re.match(r"[A-Z_]+=", word):
                words.append(word)


def check_geraft(words: list[str], *, has_site: bool = False) -> None:
    """Parse the command without running it. Its files and programs need not exist here."""
    command: click.Command | None = main
    context = click.Context(main)
    defaults = option_defaults(Site("n1", Structures)).get(words[0]) if has_site else None
    while isinstance(command, click.Group) and words and not words[0].startswith("-"):
        name, *words = words
        command = command.get_command(context, name)
        assert command is not None, f"there is no verb {name}"
    if "..." not in words:
        try:
            command.make_context("geraft", words, parent=context, default_map=defaults)  # type: ignore[union-attr]
        except click.MissingParameter:
            raise
        except click.BadParameter, click.exceptions.Exit:  # --version exits while it is parsed
            pass


def test_documented_commands_use_existing_verbs_options_and_files() -> None:
    targets = set(re.findall(r"^([\w-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE))
    checked = []
    for block in BLOCKS:
        for words in typed(block) if block.language in ("sh", "console", "text") else ():
            checked.append(words)
            program, *rest = words
            try:
                if program.endswith("geraft") and rest[0] not in OTHERS:
                    check_geraft(rest, has_site=block.page in SITE_PAGES)
                elif program == "make":
                    assert {word for word in rest if "=" not in word} <= targets
                elif program == "python" and "/" in rest[0]:
                    assert (ROOT / rest[0]).is_file()
            except (AssertionError, click.ClickException) as error:
                pytest.fail(f"{block}: {' '.join(words)}: {error}")
    assert ["make", "demo"] in checked


# Python ---------------------------------------------------------------------------------------------------------------


class Pot(SimpleRaftApp):
    """The app in examples of pages about commands as bytes."""

    def __init__(self) -> None:
        self.cents = 0

    def process_read(self, request: bytes) -> bytes:
        return b"%d" % self.cents

    def process_write(self, request: bytes, entry_index: int) -> bytes:
        verb, cents = request.split()
        if verb not in (b"deposit", b"withdraw"):
            raise Refused("deposit or withdraw")
        self.cents += int(cents) if verb == b"deposit" else -int(cents)
        return b"%d" % self.cents

    def snapshot(self) -> bytes:
        return b"%d" % self.cents

    def restore(self, snapshot: bytes | None) -> None:
        self.cents = int(snapshot or 0)


class Bank(geraft.ReplicatedObject):
    """The class in examples of pages about replicated objects."""

    def __init__(self) -> None:
        self.balances: dict[str, int] = {}

    @geraft.command
    def deposit(self, account: str, cents: int) -> int:
        self.balances[account] = self.balances.get(account, 0) + cents
        return self.balances[account]

    @geraft.query
    def balance(self, account: str) -> int:
        return self.balances.get(account, 0)


IN_TESTS = {
    'feed("search")': 'feed("search", timeout_seconds=0.5)',  # otherwise it waits for more commands
    'feed("audit")': 'feed("audit", timeout_seconds=0.5)',
    "s3://bucket/n1": "memory://bucket/n1",
    "https://example.org/hook": "http://127.0.0.1:9/hook",
    ', tls="certs/n4"': "",
    ", ...]": "]",
    "from snapshot_journal import connect\n": "",  # an earlier block defines it
    "threading.Thread(target=lead, daemon=True).start()": "with raises(InterruptedError): lead()",
}
"""Text in a page, and its replacement in the test."""


def made_runnable(block: Block, address: str) -> str:
    code = block.text
    for shown, used in IN_TESTS.items():
        code = code.replace(shown, used)
    code = re.sub(r'10\.0\.0\.1:7001("?, ?"?10\.0\.0\.2:7001)?', address, code)
    for other in sorted(set(re.findall(r"[\d.]+:7001", code))):
        code = code.replace(other, free_addresses(1)[0])
    return f"class Example(geraft.ReplicatedObject):\n{code}" if code.startswith("    ") else code


def things(node: RaftNode, code: str) -> dict[str, Any]:
    """Names that an example uses but does not define."""
    about_objects = "geraft.open" in code or "record(" in code
    made: dict[str, Any] = {}
    if "db.node" in code:
        made["db"] = geraft.open("db", geraft.sql.Database, id="n1", members={"n1": free_addresses(1)[0]})
        made["db"].execute("create table dogs (name text)")
    if "do_one_step" in code:
        made["store"] = geraft.open("store", Structures, members={"n1": free_addresses(1)[0]})
        made |= {"do_one_step": Mock(side_effect=InterruptedError), "raises": pytest.raises}
    return {
        **made,
        **{name: getattr(geraft, name) for name in geraft.__all__},
        "geraft": geraft,
        "Client": Client,
        "Compacted": Compacted,
        "dataclass": dataclass,
        "Ballot": Ballot,
        "MyStorage": FileStorage,
        "scheduler": Mock(),
        "node": node,
        "seeds": node.address,
        "item": None,
        "SECRET": "a secret",
        "app": to_raft_app(Pot()),
        "storage": MemoryStorage(),
        "Bank": Bank if about_objects else Pot,
        "MEMBERS": {"n1": free_addresses(1)[0]},
        "batch": EntryBatch(term=1, first_index=1, kind=EntryKind.COMMAND, commands=(b"deposit 10",)),
    }


def run_tests_of(names: dict[str, Any], request: pytest.FixtureRequest) -> None:
    for name in [name for name in names if name.startswith("test_")]:
        test = names.pop(name)
        fixtures = test.__code__.co_varnames[: test.__code__.co_argcount]
        if not {"raft_cluster", "simulated_cluster"} & {*fixtures}:  # tests/testing has tests of these fixtures
            test(**{fixture: request.getfixturevalue(fixture) for fixture in fixtures})


@pytest.mark.slow
@pytest.mark.parametrize("page", sorted({block.page for block in BLOCKS if is_run_here(block)}))
def test_the_examples_of_the_page_run(
    page: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(determinism, "SURROUNDINGS", determinism.SURROUNDINGS[:1])  # each of them takes a process
    (tmp_path / "snapshots.key").write_text("ab" * 32)
    blocks = [block for block in BLOCKS if block.page == page and is_run_here(block)]
    app = KeyValueApp() if "call_key_value" in PAGES[page] else Pot()
    (own,) = free_addresses(1)
    if "certs/" in PAGES[page]:
        certificates: Certificates = request.getfixturevalue("certificates")
        (tmp_path / "certs").mkdir()
        (tmp_path / "certs" / "n1").symlink_to(certificates.member("n1"))
        (tmp_path / "certs" / "ann").symlink_to(certificates.client("write"))
    if "geraft_jobs" in PAGES[page]:
        jobs = pytest.importorskip("geraft_jobs")
        jobs.use(MemoryCluster(Structures).object())
        request.addfinalizer(lambda: jobs.use(None))
    names: dict[str, Any] = {}
    with (
        RaftNode(to_raft_app(app), MemoryStorage(), id="n1", bootstrap={"n1": own}) as node,
        Client(own) as client,
    ):
        node.wait_for_leader(30)
        for block in blocks:
            code = made_runnable(block, own)
            names |= things(node, code) | {"client": client}
            try:
                exec(compile(code, str(block), "exec"), names)
                run_tests_of(names, request)
            except Exception as error:
                raise AssertionError(f"{block}: {error!r}") from error
        if "leader_confirmed" in PAGES[page]:
            with RaftNode(to_raft_app(Pot()), MemoryStorage(), id="n2", bootstrap={"n2": free_addresses(1)[0]}) as n2:
                n2.wait_for_leader(30)
        running = RaftNode | geraft.ReplicatedObject | geraft.sql.Database
        for made in [made for made in names.values() if isinstance(made, running)]:
            getattr(made, "node", made).stop()
    names.clear()


def test_documented_configuration_of_other_programs_is_valid() -> None:
    for block in BLOCKS:
        if block.language == "toml":
            assert tomllib.loads(block.text)
