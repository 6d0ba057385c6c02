"""Each folder of examples/ works as its README says, with the documented command."""

from __future__ import annotations

import http.cookiejar
import os
import re
import runpy
import shutil
import signal
import socket
import subprocess
import sys
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from urllib.error import URLError

import pytest

from geraft.testing.cluster import free_addresses, wait_until

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[2]
COMMANDS = dict(re.findall(r"^\| \[(\w+)\].*\| `([^`]+)`", (ROOT / "examples" / "README.md").read_text(), re.MULTILINE))
Start = Callable[..., "subprocess.Popen[str]"]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """Start the command of an example in a copy of its folder, with free addresses for its nodes."""
    shutil.copytree(ROOT / "examples", tmp_path / "examples", ignore=shutil.ignore_patterns("data", "__pycache__"))
    for file in (tmp_path / "examples").glob("*/*.py"):
        code = file.read_text()
        for address in sorted(set(re.findall(r"127\.0\.0\.\d:700\d", code))):
            code = code.replace(address, free_addresses(1)[0])
        file.write_text(code)
    environment = {
        **os.environ,
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "PYTHONPATH": os.pathsep.join([str(ROOT), os.environ.get("PYTHONPATH", "")]),
        "HOME": str(tmp_path),
        "GERAFT_MEMBERS": f"n1={free_addresses(1)[0]}",  # address of the sites
    }
    started: list[subprocess.Popen[str]] = []

    def start(command: str, stdout: int = subprocess.PIPE) -> subprocess.Popen[str]:
        started.append(
            subprocess.Popen(
                ["bash", "-c", f"exec env {command}"],
                cwd=tmp_path,
                env=environment,
                stdout=stdout,
                text=True,
                start_new_session=True,
            )
        )
        return started[-1]

    yield start
    for process in started:
        if "demo.py" in process.args[-1]:  # only the demo can end its servers, which have process groups of their own
            process.terminate()
            process.wait(60)
        try:
            os.killpg(process.pid, signal.SIGKILL)
        except ProcessLookupError:
            pass
        process.communicate()


def wait_until_it_answers(url: str | urllib.request.Request) -> None:
    def answers() -> bool:
        try:
            urllib.request.urlopen(url, timeout=60).close()
        except URLError:
            return False
        return True

    wait_until(f"{url} answers", answers, timeout_seconds=120)


def test_every_example_folder_has_a_test() -> None:
    folders = {path.name for path in (ROOT / "examples").iterdir() if path.is_dir()}
    tested = {"three_nodes", "flask_site", "django_site", "django_node", "stock_sites", "job", "lmdb_store"}
    assert folders == COMMANDS.keys() == tested
    for folder, command in COMMANDS.items():
        sources = "".join(path.read_text() for path in (ROOT / "examples" / folder).glob("*.py"))
        assert command in sources, f"no file of {folder} begins with its command"


def test_three_nodes_share_the_balance_and_keep_it(start: Start) -> None:
    """The processes share their output, so each has to write its line at once."""
    for balances in ([100, 200, 300], [400, 500, 600]):
        ours, theirs = socket.socketpair(type=socket.SOCK_DGRAM)  # one datagram for each write
        with ours, theirs:
            ours.settimeout(120)
            process = start(f"env PYTHONUNBUFFERED=1 {COMMANDS['three_nodes']}", stdout=theirs.fileno())
            writes = [ours.recv(100).decode() for _ in balances]
            process.wait(timeout=120)
        paid_in = [found for one in writes for found in re.findall(r"^(n\d): ann has (\d+)\n", one)]
        assert sorted(name for name, _ in paid_in) == ["n1", "n2", "n3"]
        assert sorted(int(cents) for _, cents in paid_in) == balances
        assert process.returncode == 0


def test_node_on_lmdb_restarts_from_its_snapshot_and_log(start: Start, tmp_path: Path) -> None:
    folder = tmp_path / "examples" / "lmdb_store"
    for count in (1, 3):
        if count == 3:  # the second snapshot allows a compaction, which begins only at the next tick
            with (folder / "counter.py").open("a") as example:
                example.write("    from geraft.testing.cluster import wait_until\n")
                example.write("    wait_until('the log is compacted', lambda: node.status().log_base_index)\n")
        process = start(COMMANDS["lmdb_store"])
        assert process.wait(timeout=120) == 0
        assert process.stdout.read() == f"before the snapshot: {count}\nafter the snapshot: {count + 1}\n"
    make_storage = runpy.run_path(str(folder / "lmdb_storage.py"))["LmdbStorage"]
    with closing(make_storage(folder / "data" / "log.lmdb")) as storage:
        state = storage.open()
    assert 0 < state.base.index < state.snapshots[-1].index <= state.last_entry.index  # the stop has made the last one


def test_notes_of_the_flask_site_are_read_by_all_workers(start: Start) -> None:
    (address,) = free_addresses(1)
    start(f"{COMMANDS['flask_site']} -b {address}")
    url = f"http://{address}/color"
    wait_until_it_answers(url)
    request = urllib.request.Request(url, data=b"green", method="PUT")
    assert urllib.request.urlopen(request, timeout=60).read() == b"written\n"
    assert {urllib.request.urlopen(url, timeout=60).read() for _ in range(10)} == {b"green"}
    assert urllib.request.urlopen(url, timeout=60).headers.get_content_type() == "text/plain"


def test_the_django_site_counts_visits_and_caches_its_report(start: Start) -> None:
    (address,) = free_addresses(1)
    start(f"{COMMANDS['django_site']} {address}")
    wait_until_it_answers(f"http://{address}/")
    browser = urllib.request.build_opener(urllib.request.HTTPCookieProcessor(http.cookiejar.CookieJar()))
    pages = [browser.open(f"http://{address}/", timeout=60).read().decode() for _ in range(2)]
    assert [re.findall(r"visit (\d)", page) for page in pages] == [["1"], ["2"]]
    assert len({page.partition("report")[2] for page in pages}) == 1


def test_django_site_with_a_raft_node_stores_a_value(start: Start) -> None:
    (address,) = free_addresses(1)
    start(f"{COMMANDS['django_node']} -b {address}")
    url = f"http://{address}/tea"
    wait_until_it_answers(urllib.request.Request(url, data=b"5", method="PUT"))
    answer = urllib.request.urlopen(url, timeout=60)
    assert (answer.read(), answer.headers.get_content_type()) == (b"5", "text/plain")


@pytest.mark.parametrize("framework", ["flask", "django"])
def test_site_with_a_raft_app_counts_its_stock(start: Start, framework: str) -> None:
    (address,) = free_addresses(1)
    start(f"{COMMANDS['stock_sites'].replace('flask', framework)} -b {address}")
    url = f"http://{address}/stock/tea"
    wait_until_it_answers(url)
    assert urllib.request.urlopen(url, data=b"5", timeout=60).read() == b"5"
    assert urllib.request.urlopen(url, timeout=60).read() == b"5"


DEMO = "python examples/django_site/demo.py --orders 15"


def test_demo_site_keeps_every_order_when_its_leader_is_killed(start: Start, tmp_path: Path) -> None:
    (tmp_path / "temporary").mkdir()
    demo = start(f"env TMPDIR={tmp_path}/temporary {DEMO}")
    output = demo.communicate(timeout=280)[0]
    assert demo.returncode == 0, output
    (killed,), (successor,) = re.findall(r"processes of (n\d)", output), re.findall(r"(n\d) is the new leader", output)
    (acknowledged,) = re.findall(r"^acknowledged (\d+), lost 0\n\Z", output, re.MULTILINE)
    assert killed != successor and int(acknowledged) >= 45
    assert output.count(f" has {acknowledged} of the {acknowledged} acknowledged orders") == 3
    assert list((tmp_path / "temporary").iterdir()) == []


@pytest.mark.extended
@pytest.mark.parametrize(
    ("correct", "wrong", "message"),
    [
        ("if is_new:", "if number == 7:\n        transaction.set_rollback(True)\n    elif is_new:", ", lost 1\n"),
        ('F("sold") + 1', 'F("sold") + (2 if number == 7 else 1)', "The sales do not match the orders."),
    ],
    ids=["lost", "counted twice"],
)
def test_demo_fails_if_the_site_stores_wrong_data(
    start: Start, tmp_path: Path, correct: str, wrong: str, message: str
) -> None:
    views = tmp_path / "examples" / "django_site" / "shop" / "views.py"
    views.write_text(views.read_text().replace(correct, wrong))
    demo = start(f"env TMPDIR={tmp_path} {DEMO}")
    assert message in demo.communicate(timeout=280)[0]
    assert demo.returncode == 1


def test_each_run_of_the_example_job_happens_in_one_process(start: Start) -> None:
    """The processes are stopped one after the other, and the last one runs all jobs."""
    processes = [start(COMMANDS["job"]) for _ in range(3)]
    times = []
    for process in processes:
        assert process.stdout is not None
        times.append(process.stdout.readline()[:8])
        process.send_signal(signal.SIGINT)
        process.wait(60)
        output = process.stdout.read()  # communicate would skip the lines that readline has buffered
        times += [line[:8] for line in output.splitlines() if line != "stopped"]
        assert "stopped" in output and process.returncode == 0
    assert len(times) >= 3 and len(set(times)) == len(times), times
