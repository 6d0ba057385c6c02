"""The page in a browser: it logs no errors, works by keyboard, and axe finds no fault.

One Chromium and one cluster for all tests.
"""

from __future__ import annotations

from collections.abc import Iterator
from importlib.resources import files
from pathlib import Path
from typing import Any

import pytest
from headless import Browser, chromium

pytest.importorskip("geraft_web", reason="make .venv/dev installs it")

from geraft import Client, Config, MemoryStorage, RaftNode, to_raft_app
from geraft.common.versions import FEATURE_LEVEL
from geraft.kv import KeyValueApp, commands
from geraft.objects.app import ObjectApp
from geraft.pages.commands import COMMIT_HEAD, NO_TOKEN, Kind, encode_request
from geraft.pages.deltas import encode_whole
from geraft.structures import Structures
from geraft.testing.cluster import wait_until
from geraft.testing.ports import free_addresses

pytestmark = pytest.mark.extended  # starts a browser

FITS = """
    document.documentElement.scrollWidth <= innerWidth
        && [...document.querySelectorAll("table")].every((each) => each.offsetWidth <= each.parentElement.clientWidth)
"""
FAULTS = """
    axe.run(document, {runOnly: ["wcag2a", "wcag2aa", "wcag21a", "wcag21aa", "best-practice"]}).then((found) =>
        found.violations.flatMap((each) => each.nodes.map((node) => `${each.id}: ${node.html} ${node.failureSummary}`)))
"""


@pytest.fixture(scope="module")
def nodes() -> Iterator[list[RaftNode]]:
    chromium()  # skips the test if there is no Chromium
    members = {f"n{number}": address for number, address in enumerate(free_addresses(3), 1)}
    config = Config(acceptable_pause_seconds=3.0)
    made = [
        RaftNode(to_raft_app(KeyValueApp()), MemoryStorage(), id=id, bootstrap=members, config=config) for id in members
    ]
    patch = pytest.MonkeyPatch()
    patch.setenv("GERAFT_PLUGINS_OFF", "audit,otel,prometheus")  # all plugins are off in other tests
    try:
        for node in made:
            node.start()
        with Client(list(members.values()), 60.0) as client:
            for number in range(3):
                client.apply(commands.put(f"user/{number}", b"green"))
        yield made
    finally:
        patch.undo()
        for node in made:
            node.stop()


@pytest.fixture(scope="module")
def browser(nodes: list[RaftNode], tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    with Browser(tmp_path_factory.mktemp("chromium")) as browser:
        yield browser


@pytest.fixture
def page(browser: Browser, nodes: list[RaftNode]) -> Iterator[Browser]:
    """The page, once it shows all members. At the end it must have logged no errors."""
    browser.go("about:blank")
    browser.look(1440)
    browser.go(f"http://{nodes[0].address}/")
    browser.wait_until("document.querySelectorAll('#rows tr').length === 3")
    yield browser
    assert browser.complaints == []


def test_every_view_fits_phone_and_screen_in_light_and_dark(page: Browser, tmp_path: Path) -> None:
    """No element extends beyond the screen, and axe finds no fault. Screenshots stay in pytest's directory."""
    axe = files(pytest.importorskip("axe_core_python", reason="make .venv/dev installs it")) / "axe.min.js"
    page.run(axe.read_text() + "; true")
    for view, shown in {"members": "n3", "data": "user/2", "log": "put user/2", "settings": "phi"}.items():
        page.run(f"location.hash = '{view}'")
        page.wait_until(f"document.getElementById('{view}').innerText.includes('{shown}')")
        for width in (320, 390, 900, 901, 1081, 1400):
            page.look(width)
            assert page.run(FITS), (view, width)
        for width, dark in ((390, False), (1440, True)):
            page.look(width, dark=dark)
            assert page.run(FAULTS) == [], (view, width)
            page.picture(tmp_path / f"{view}-{width}.png")


def test_invisible_characters_are_shown_as_numbers(page: Browser, nodes: list[RaftNode]) -> None:
    with Client(nodes[0].address, 60.0) as client:
        client.apply(commands.put("odd/\u202egnp.exe\n<b>", b"a\x1b[31m"))
        client.apply(commands.put("odd/..", b"dots"))
    page.run("location.hash = 'data'; document.getElementById('prefix').value = 'odd/'; true")
    page.run("document.getElementById('search').requestSubmit()")
    rows = "[...document.querySelectorAll('#data-list tbody tr')].map((row) => row.innerText)"
    page.wait_until(f"{rows}.length === 2")
    assert page.run(rows) == ["odd/..\tdots", "odd/U+202Egnp.exeU+000A<b>\taU+001B[31m"]


def test_databases_are_shown_with_the_holder_as_text(page: Browser, tmp_path: Path) -> None:
    assert page.run("document.getElementById('databases').hidden"), "this cluster has no databases"
    axe = files(pytest.importorskip("axe_core_python", reason="make .venv/dev installs it")) / "axe.min.js"
    rows = "[...document.querySelectorAll('#databases tbody tr')].map((row) => row.innerText)"
    members = {"n1": free_addresses(1)[0]}
    with RaftNode(to_raft_app(ObjectApp(Structures)), MemoryStorage(), id="n1", bootstrap=members) as node:
        wait_until("it can have databases", lambda: node.status().feature_level == FEATURE_LEVEL)
        for name in ("default", "w" * 64):
            pages = COMMIT_HEAD.pack(0, NO_TOKEN, 300, 0) + encode_whole(1, bytes(4096))
            node.apply(encode_request(Kind.ACQUIRE, name, b"t" * 16))
            node.apply(encode_request(Kind.COMMIT, name, b"t" * 16, pages))
        page.go(f"http://{node.address}/")

        def shows_writers() -> bool:
            for token in (b"a" * 16, b"b" * 16):  # also renews their places
                node.apply(encode_request(Kind.ACQUIRE, "default", token, "<b>web\u202e:7".encode()))
            held = "default\t1.17 MiB\t1\t1\theld by <b>web\\u202e:7"
            return bool(page.run(rows) == [held, f"{'w' * 64}\t1.17 MiB\t1\t0\tfree"])

        page.wait_until(f"{rows}.length === 2")
        wait_until("the page shows the writers", shows_writers)
        page.run(axe.read_text() + "; true")
        for width, dark in ((901, False), (1440, True), (320, False)):
            page.look(width, dark=dark)
            page.picture(tmp_path / f"databases-{width}.png")
            assert page.run(FITS), width
        assert page.run(FAULTS) == []
        page.go("about:blank")  # before the node stops, as the page logs a lost connection
        page.wait_until("location.href === 'about:blank'")


def test_removal_of_a_member_shows_its_effect_first(page: Browser) -> None:
    page.wait_until("document.querySelector('.role.leader') !== null")
    page.run("document.querySelector('[aria-label=\"Change n3\"]').click()")
    page.run("[...document.querySelectorAll('#dialog button')].find((one) => one.innerText === 'Remove n3').click()")
    said = page.run("document.getElementById('dialog').innerText")
    assert "2 voters are left, and the cluster stands still as soon as one of them fails." in said
    page.press("Escape")


def test_leadership_is_transferred_by_keyboard(page: Browser, nodes: list[RaftNode]) -> None:
    leader = page.wait_until("document.querySelector('.role.leader')?.closest('tr').querySelector('strong').innerText")
    other = next(node.id for node in nodes if node.id != leader)

    def focused() -> Any:
        return page.run("document.activeElement.getAttribute('aria-label') || document.activeElement.innerText")

    def reach(name: str) -> None:
        for _ in range(40):
            page.press("Tab")
            if focused() == name:
                return
        pytest.fail(f"{name} is not reached by the key Tab")

    reach(f"Change {other}")
    page.press("Enter")
    page.wait_until("document.getElementById('dialog').open")
    page.press("Escape")
    page.wait_until("!document.getElementById('dialog').open")
    assert focused() == f"Change {other}"
    page.press("Enter")
    if focused() != f"Make {other} the leader":
        reach(f"Make {other} the leader")
    page.press("Enter")  # it first describes its effect
    page.wait_until(f"document.getElementById('dialog').innerText.includes('hands over to {other}')")
    page.press("Enter")
    page.wait_until(f"document.getElementById('toast').innerText.includes('{other} leads now')")
    page.wait_until(f"document.getElementById('voters').innerText.includes('{other} leads')")
    page.wait_until(f"document.getElementById('events').innerText.includes('{other} leads term')")
    page.run("document.querySelector('#toast button').focus()")
    page.press("Enter")
    page.wait_until(f"document.getElementById('dialog').innerText.includes('hands over to {leader}')")
    page.press("Enter")
    page.wait_until(f"document.getElementById('voters').innerText.includes('{leader} leads')")


def test_page_of_a_stopped_node_names_the_others(page: Browser, nodes: list[RaftNode]) -> None:
    page.wait_until("document.getElementById('state').innerText === 'The cluster survives the loss of a machine'")
    assert "Continuous backup: none." in page.text()
    nodes[0].stop()
    page.wait_until("document.getElementById('state').innerText === 'This node does not answer'")
    links = page.run("[...document.querySelectorAll('#why a')].map((link) => link.innerText)")
    assert links == ["n2", "n3"]
    page.complaints.clear()  # the browser logs the lost connection
    page.go(f"http://{nodes[1].address}/")
    page.wait_until("document.querySelector('.role.unreachable') !== null")
    page.wait_until("document.getElementById('state').innerText.startsWith('The cluster does not survive the loss')")
