"""Plugins are found by their entry points, and a broken one affects nothing else."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import sysconfig
import venv
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import click
import pytest
from click.testing import CliRunner, Result

import geraft
from geraft import MemoryStorage, RaftNode, plugins, signals, to_raft_app
from geraft.cli import main
from geraft.cli.log_stores import StorageParam
from geraft.cli.serve import make_app_and_storage
from geraft.errors import ConfigError
from geraft.kv import KeyValueApp
from geraft.node.plugin_pages import GroupPages, Pages
from geraft.plugins import load_plugins
from geraft.testing.cluster import free_addresses, wait_until
from geraft.web import readiness

ROOT = Path(__file__).resolve().parents[2]

PLUGIN = """
import click
from geraft import MemoryRepository, MemoryStorage, signals

received = []
calls = []

def connect():
    calls.append(1)
    signals.leader_changed.connect(receive)

def receive(node, **arguments):
    received.append((node, arguments))

def broken():
    raise RuntimeError("not today")

def leaves():
    raise SystemExit("no licence")

@click.command()
def verb():
    "Says what it is for."
    click.echo("done")

class Store(MemoryStorage):
    def __init__(self, path):
        super().__init__()
        self.at = str(path)
        path.touch()

class Repository(MemoryRepository):
    def __init__(self, url):
        super().__init__()
        self.url = url

def lags(status):
    return "" if status.commit_index - status.last_applied < 100 else "it lags"

def page(node):
    def answer(environ, start_response):
        start_response("200 OK", [])
        return [f"{node.id} {environ['SCRIPT_NAME']} {environ['PATH_INFO']}".encode()]
    return answer
"""
ENTRY_POINTS = """
[geraft.plugins]
works = a_geraft_plugin:connect
raises = a_geraft_plugin:broken
absent = nowhere:connect
leaves = a_geraft_plugin:leaves
[geraft.verbs]
does = a_geraft_plugin:verb
absent = nowhere:verb
status = a_geraft_plugin:verb
wrong = a_geraft_plugin:received
[geraft.stores]
own = a_geraft_plugin:Store
absent = nowhere:Store
[geraft.repositories]
own = a_geraft_plugin:Repository
[geraft.health]
lag = a_geraft_plugin:lags
raises = a_geraft_plugin:broken

[geraft.pages]
own = a_geraft_plugin:page
raises = a_geraft_plugin:broken
"""


@pytest.fixture
def installed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Install a package with plugins of each kind, some of which raise an exception or are missing."""
    (tmp_path / "a_geraft_plugin.py").write_text(PLUGIN)
    metadata = tmp_path / "a_geraft_plugin-1.0.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text("Metadata-Version: 2.1\nName: a-geraft-plugin\nVersion: 1.0\n")
    (metadata / "entry_points.txt").write_text(ENTRY_POINTS)
    monkeypatch.syspath_prepend(str(tmp_path))
    monkeypatch.setattr(plugins, "_loaded", {})
    monkeypatch.setattr(plugins, "_off", set())
    monkeypatch.setattr(plugins, "_searched", False)
    monkeypatch.setattr(plugins, "_checks", None)
    monkeypatch.setenv(
        "GERAFT_PLUGINS_OFF", "audit, otel, prometheus"
    )  # the plugins of this repository have tests of their own
    yield
    sys.modules.pop("a_geraft_plugin", None)


def test_process_signal_during_plugin_loading_ends_the_process(
    installed: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As of SIGTERM with a handler that calls sys.exit(). The plugin does not count as failed."""

    def leave(*_: object) -> None:
        raise SystemExit("asked to end")

    point = SimpleNamespace(name="slow", value="slow:connect", group=plugins.GROUP, dist=None)
    point.load = lambda: lambda: signal.raise_signal(signal.SIGUSR1)
    monkeypatch.setattr(plugins, "_points", lambda group: [point])
    before = signal.signal(signal.SIGUSR1, leave)
    try:
        with pytest.raises(SystemExit, match="asked to end"):
            load_plugins()
    finally:
        signal.signal(signal.SIGUSR1, before)
    assert not plugins._loaded
    monkeypatch.setattr(point, "load", lambda: lambda: None)
    plugins.load_plugins_once()
    assert plugins._loaded, "the next node of the process loads it"


def test_plugins_are_loaded_and_broken_ones_skipped(installed: None, caplog: pytest.LogCaptureFixture) -> None:
    outcomes = {plugin.name: plugin.error for plugin in load_plugins() if not plugin.off}
    assert outcomes.keys() == {"absent", "leaves", "raises", "works"}
    assert outcomes["works"] is None
    assert isinstance(outcomes["absent"], ModuleNotFoundError)
    assert isinstance(outcomes["raises"], RuntimeError)
    assert isinstance(outcomes["leaves"], SystemExit)
    assert "raises" in caplog.text and "not today" in caplog.text

    signals.leader_changed.send("a node", leader_id="n2", term=7)
    assert sys.modules["a_geraft_plugin"].received == [("a node", {"leader_id": "n2", "term": 7})]


def test_a_plugin_is_called_once_in_a_process(installed: None) -> None:
    first, second = load_plugins(), load_plugins()
    assert first == second
    assert sys.modules["a_geraft_plugin"].calls == [1]


def test_first_node_of_a_process_loads_the_plugins(installed: None) -> None:
    (address,) = free_addresses(1)
    for id in ("n1", "n2"):
        with RaftNode(to_raft_app(KeyValueApp()), MemoryStorage(), id=id, bootstrap={id: address}) as node:
            node.wait_for_leader(30)
            wait_until(
                "the plugin got the signal",
                lambda node=node: node in [who for who, _ in sys.modules["a_geraft_plugin"].received],
            )
    assert sys.modules["a_geraft_plugin"].calls == [1]


def test_switch_off_without_names_disables_all_plugins(installed: None) -> None:
    plugins.switch_off("leaves", "raises")
    assert {plugin.name for plugin in load_plugins() if plugin.off} >= {"leaves", "raises"}
    plugins.switch_off()
    assert all(plugin.off for plugin in load_plugins())


@pytest.mark.parametrize("off", ["works", "raises, works", "all"])
def test_a_plugin_that_is_switched_off_is_not_loaded(
    installed: None, monkeypatch: pytest.MonkeyPatch, off: str
) -> None:
    monkeypatch.setenv("GERAFT_PLUGINS_OFF", off)
    found = {plugin.name: plugin for plugin in load_plugins()}
    assert found["works"].off and found["works"].error is None
    assert found["absent"].off == (off == "all")
    assert "a_geraft_plugin" not in sys.modules or sys.modules["a_geraft_plugin"].calls == []


def test_process_without_plugins_does_not_search_for_any(installed: None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GERAFT_PLUGINS_OFF", "all")
    monkeypatch.setattr("importlib.metadata.entry_points", lambda **_: pytest.fail("it looked for plugins"))
    plugins.load_plugins_once()
    assert plugins.names(plugins.STORES) == {}


def listed_verbs() -> dict[str, str]:
    """Return the verbs of plugins in `geraft --help`, with their summaries."""
    result = CliRunner(charset="latin-1").invoke(main, ["--help"])
    assert result.exit_code == 0, result.output
    return dict(re.findall(r"^  (\w+)  +(.*)$", result.output.partition("Commands of plugins")[2], re.MULTILINE))


@pytest.mark.parametrize(
    ("source", "summary"),
    [
        (b'def ring():\n """Ring the\n bell, e.g. twice. Then wait."""', "Ring the bell, e.g. twice."),
        (b'def ring():\n """\n Ring the bell\n\n Example"""', "Ring the bell"),
        (b'pattern = "\\d"\ndef ring(): "Ring the bell."', "Ring the bell."),
        (rb'def ring(): "\b\nRing the bell."', "Ring the bell."),
        (rb'def ring(): "\fFor developers."', "Alarms for clusters"),
        ('def ring(): "Ring \u2192 wait."'.encode(), "Ring ? wait."),
        (b"def ring(): pass", "Alarms for clusters"),
        (b"from elsewhere import ring", "Alarms for clusters"),
        (b"def ring(:", "Alarms for clusters"),
        (b"\xff\0", "Alarms for clusters"),
    ],
)
def test_help_describes_a_verb_without_importing_it(
    installed: None, tmp_path: Path, recwarn: pytest.WarningsRecorder, source: bytes, summary: str
) -> None:
    (tmp_path / "an_alarm" / "verbs").mkdir(parents=True)
    (tmp_path / "an_alarm" / "__init__.py").touch()
    (tmp_path / "an_alarm" / "verbs" / "bell.py").write_bytes(source)
    metadata = tmp_path / "a_geraft_plugin-1.0.dist-info"
    (metadata / "METADATA").write_text("Name: a-geraft-plugin\nVersion: 1.0\nSummary: Alarms for clusters\n")
    (metadata / "entry_points.txt").write_text("[geraft.verbs]\nring = an_alarm.verbs.bell:ring\n")
    assert listed_verbs()["ring"] == summary
    assert "an_alarm" not in sys.modules
    assert not [warning for warning in recwarn if "escape" in str(warning.message)]


@pytest.mark.parametrize("off", ["does", "all"])
def test_help_omits_a_verb_that_is_switched_off(installed: None, monkeypatch: pytest.MonkeyPatch, off: str) -> None:
    monkeypatch.setenv("GERAFT_PLUGINS_OFF", off)
    assert "does" not in listed_verbs()
    assert "a_geraft_plugin" not in sys.modules


def test_plugin_verbs_are_listed_and_broken_ones_reported(installed: None) -> None:
    def run(*arguments: str) -> Result:
        return CliRunner().invoke(main, arguments)

    assert run("does").output == "done\n"
    assert "Says what it is for." in run("does", "--help").output
    assert "Show the state of the nodes" in run("status", "--help").output  # a plugin can't replace a verb of geraft
    assert {
        "absent": "Provided by a-geraft-plugin 1.0.",
        "does": "Says what it is for.",
        "wrong": "Provided by a-geraft-plugin 1.0.",
    }.items() <= listed_verbs().items()
    assert "status" not in listed_verbs()
    for verb, why in (("absent", "nowhere"), ("wrong", "click command"), ("none", "No such command")):
        result = run(verb)
        assert result.exit_code in (1, 2) and len(result.output.splitlines()) == 1 and why in result.output


def test_list_of_plugins_shows_packages_and_failures(installed: None) -> None:
    result = CliRunner().invoke(main, ["plugins"])
    (mine,) = re.findall(r"^a-geraft-plugin 1\.0\n((?:    .*\n)+)", result.output, re.MULTILINE)
    assert re.findall(r"^    (.*?)(?:  (\w+).*)?$", mine, re.MULTILINE) == [
        ("hook absent", "failed"),
        ("hook leaves", "failed"),
        ("hook raises", "failed"),
        ("hook works", ""),
        ("verb absent", "failed"),
        ("verb does", ""),
        ("verb status", ""),
        ("verb wrong", "failed"),
        ("store absent", "failed"),
        ("store own", ""),
        ("repository own", ""),
        ("health check lag", ""),
        ("health check raises", ""),
        ("page own", ""),
        ("page raises", ""),
    ]
    assert result.exit_code == 1 and "6 of " in result.output
    as_json = CliRunner().invoke(main, ["plugins", "--json"], env={"GERAFT_PLUGINS_OFF": "all"})
    assert as_json.exit_code == 0 and all(one["off"] for one in json.loads(as_json.output)["plugins"])


def test_node_runs_with_store_and_snapshot_repository_of_plugins(installed: None, tmp_path: Path) -> None:
    kind = StorageParam()
    assert [kind.convert(name, None, None) for name in ("own", "file")] == ["own", "file"]
    with pytest.raises(click.BadParameter, match="sqlite"):
        kind.convert("other", None, None)
    directory = tmp_path / "n1"
    app, store = make_app_and_storage("own", directory, "full", snapshots="own://bucket/n1")
    assert store.at == str(directory / "log.own")  # type: ignore[attr-defined]
    assert app.repository.url == "own://bucket/n1"  # type: ignore[attr-defined]
    with pytest.raises(click.UsageError, match="--storage own"):
        make_app_and_storage("sqlite", directory, "full")
    with pytest.raises(ConfigError, match="the store plugin own"):
        geraft.open(directory, KeyValueApp, id="n1", members={"n1": "127.0.0.1:7001"})
    with pytest.raises(ConfigError, match="the store absent of a-geraft-plugin"):
        make_app_and_storage("absent", tmp_path / "n2", "full")


def test_node_is_not_ready_while_a_health_check_fails(installed: None, caplog: pytest.LogCaptureFixture) -> None:
    status = SimpleNamespace(
        id="n1", leader_id="n1", apply_error="", not_ready_reason="", explanation="", commit_index=500, last_applied=3
    )
    node: Any = SimpleNamespace(status=lambda: status)
    assert readiness(node) == (503, {"ready": False})
    assert "not ready: lag: it lags" in caplog.text
    status.last_applied = 499
    assert readiness(node)[0] == 200
    assert "raises" in caplog.text


def ask_page(pages: Any, path: str, role: str = "read") -> tuple[str, str]:
    reported: list[str] = []
    body = b"".join(pages({"PATH_INFO": path, "geraft.role": role}, lambda status, headers: reported.append(status)))
    return reported[0].partition(" ")[0], body.decode()


def test_node_serves_plugin_pages_and_a_broken_page_affects_no_other(
    installed: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("GERAFT_PLUGINS_OFF", "web")  # the page "web" would get every other path
    node: Any = SimpleNamespace(id="n1")
    pages = Pages(node)
    assert ask_page(pages, "/own/a/b") == ("200", "n1 /own /a/b")
    assert ask_page(pages, "/raises") == ("500", ask_page(pages, "/raises")[1])
    status, links = ask_page(pages, "/")
    assert status == "404" and re.findall('href="(.*?)"', links) == ["/own/", "/raises/"]
    several = GroupPages(lambda: {"orders": pages})
    assert ask_page(several, "/groups/orders/own/a") == ("200", "n1 /groups/orders/own /a")
    assert ask_page(several, "/")[0] == "200" and 'href="/groups/orders/"' in ask_page(several, "/")[1]
    assert ask_page(several, "/groups/none/")[0] == "404"
    for path in ("/", "/groups/none/"):
        status, reported = ask_page(several, path, role="")
        assert status == "403" and "orders" not in reported


@pytest.mark.parametrize(
    ("name", "why"),
    [
        ("My_Alarm", "lower-case letters"),
        ("json", "Python package"),
        ("doctor", "a verb"),
        ("old", "exists"),
        ("class", "word of Python"),
        ("chart", "geraft-charts 1.0 already provides a verb or page named chart"),
    ],
)
def test_new_plugin_rejects_a_taken_name(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, why: str) -> None:
    monkeypatch.setattr(plugins, "names", lambda group: {"chart": "geraft-charts 1.0"} if "pages" in group else {})
    (tmp_path / "old").mkdir()
    monkeypatch.chdir(tmp_path)
    result = CliRunner().invoke(main, ["new-plugin", name])
    assert result.exit_code and why in result.output and len(list(tmp_path.iterdir())) == 1


@pytest.mark.extended  # installs a package, and builds it
def test_plugin_tutorial_works(tmp_path: Path) -> None:
    """Runs the commands in order, in an environment with geraft but without plugins."""
    page = (ROOT / "docs" / "toolkit/plugins.md").read_text()
    headings = ("## Create a plugin", "## Install it on other machines")
    taught = "".join(page.partition(heading)[2].partition("\n## ")[0] for heading in headings)
    commands = "".join(re.findall(r"```sh\n(.*?)```", taught, re.DOTALL)).splitlines()
    assert len(commands) >= 6
    venv.create(tmp_path / "venv", symlinks=True)
    bin = tmp_path / "venv" / "bin"
    (packages,) = (tmp_path / "venv").glob("lib/python*/site-packages")
    (packages / "parent.pth").write_text(f"import site; site.addsitedir({sysconfig.get_path('purelib')!r})\n")
    for name, module in (("pip", "pip"), ("geraft", "geraft")):
        (bin / name).write_text(f'#!/bin/sh\nexec "{bin}/python" -m {module} "$@"\n')
        (bin / name).chmod(0o755)
    done = subprocess.run(
        ["sh", "-eux", "-c", "\n".join(commands)],
        cwd=tmp_path,
        env={
            "PATH": f"{bin}:{os.environ['PATH']}",
            "HOME": str(tmp_path),
            "PIP_NO_INDEX": "1",
            "PIP_NO_DEPS": "1",  # the dependencies are installed
            "PIP_NO_BUILD_ISOLATION": "0",  # pip reads 0 as "no isolation"
            "PIP_DISABLE_PIP_VERSION_CHECK": "1",
            "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
            "GERAFT_PLUGINS_OFF": "prometheus,otel,audit",
        },
        capture_output=True,
        text=True,
        timeout=500,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert " passed" in done.stdout
    assert "my-alarm 0.1.0\n    hook my-alarm\n    verb my-alarm\n    page my-alarm\n" in done.stdout
    (wheel,) = (tmp_path / "my-alarm" / "dist").iterdir()
    assert wheel.name == "my_alarm-0.1.0-py3-none-any.whl"
