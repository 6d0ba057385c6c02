"""The data of a site is never inside its code, and git leaves every data directory alone."""

from __future__ import annotations

import os
import pwd
import re
import shutil
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

import geraft
from geraft.errors import ConfigError
from geraft.frameworks.site_directory import check_directory
from geraft.node.spawning import wait_until_unused_process_ends
from geraft.opening import storage_in
from geraft.sites import SiteSettings
from geraft.structures import Structures
from geraft.testing.cluster import wait_until
from geraft.testing.ports import free_addresses

pytestmark = pytest.mark.slow

DJANGO = """
import os, sys
from django.conf import settings
from django.core.management import execute_from_command_line
from geraft_django import store
settings.configure(
    SECRET_KEY="key", ROOT_URLCONF=__name__, STATIC_URL="/static/", STATIC_ROOT="static",
    INSTALLED_APPS=["django.contrib.staticfiles", "geraft_django"], GERAFT={"ROLE": "spawn", "TIMEOUT_SECONDS": 60},
    DATABASES={"default": {"ENGINE": "geraft_django.db"}},
)
urlpatterns = []
execute_from_command_line() if sys.argv[1:] else print(store().counter("visits").add())
"""
FLASK = """
import sys
from flask import Flask
from flask.cli import FlaskGroup
from geraft_flask import Geraft
app = Flask(__name__)
app.config.update(GERAFT_ROLE="spawn", GERAFT_TIMEOUT_SECONDS=60)
geraft = Geraft(app)
FlaskGroup(create_app=lambda: app)() if sys.argv[1:] else print(geraft.object.counter("visits").add())
"""


def is_refused(directory: Path, code: Path) -> bool:
    try:
        check_directory(SiteSettings(str(directory)), [code])
    except ConfigError:
        return True
    return False


@pytest.mark.parametrize(
    ("code", "directory", "expected"),
    [
        ("release", "release", True),
        ("release", "release/data/n1", True),
        ("release/package", "release/data/n1", True),
        ("release", "current/data/n1", True),
        ("current", "release/data/n1", True),
        ("checkout/src", "checkout/data/n1", True),
        ("release", "release/shared/n1", False),
        ("release", "release-data/n1", False),
        ("release/package", "n1", False),
        ("/", "n1", False),
        ("home", "home/data/n1", False),
        ("home/shop", "home/data/n1", False),
        ("home/shop", "home/shop/n1", True),
    ],
)
def test_directory_within_the_project_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: str, directory: str, expected: bool
) -> None:
    for name in "release/package", "checkout/src", "checkout/.git", "home/shop", "home/.git":
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "release/package/__init__.py").touch()
    (tmp_path / "release/shared").symlink_to(tmp_path)
    (tmp_path / "current").symlink_to("release")
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    assert is_refused(tmp_path / directory, tmp_path / code) == expected


def test_home_of_the_owner_counts_if_a_process_has_another_home(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", "/root")
    assert is_refused(tmp_path / "n1", tmp_path)
    monkeypatch.setattr(pwd, "getpwuid", lambda uid: SimpleNamespace(pw_dir=str(tmp_path)))
    assert not is_refused(tmp_path / "n1", tmp_path)


@pytest.mark.linux
@pytest.mark.parametrize(("mounted", "status"), [("my code/data", 0), ("my code/data/n1", 0), ("my code", 1)])
def test_bind_mount_must_lie_between_the_project_and_the_directory(tmp_path: Path, mounted: str, status: int) -> None:
    unshare = ["unshare", "--map-root-user", "--mount"]
    if subprocess.run([*unshare, "mount", "--bind", tmp_path, tmp_path], capture_output=True, check=False).returncode:
        pytest.skip("needs a mount namespace")
    (tmp_path / "my code/data/n1").mkdir(parents=True)
    check = (
        "import os; from geraft.frameworks.site_directory import *;"
        " check_directory(SiteSettings(os.path.abspath('my code/data/n1')), ['my code'])"
    )
    command = [*unshare, "sh", "-c", 'mount --bind "$1" "$1" && "$2" -c "$3"', "sh", mounted, sys.executable, check]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False)
    assert (done.returncode, "within the project" in done.stderr) == (status, bool(status)), done.stderr


@pytest.fixture(params=[DJANGO, FLASK], ids=["django", "flask"])
def project(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    pytest.importorskip("geraft_django" if request.param is DJANGO else "geraft_flask")
    (tmp_path / "code").mkdir()
    (tmp_path / "code/site_.py").write_text(request.param)
    monkeypatch.setenv("GERAFT_LISTEN", free_addresses(1)[0])
    return tmp_path / "code"


def run(project: Path, *arguments: str, directory: object = "") -> subprocess.CompletedProcess[str]:
    command, variables = [sys.executable, "site_.py", *arguments], os.environ | {"GERAFT_DIRECTORY": str(directory)}
    return subprocess.run(command, cwd=project, env=variables, capture_output=True, text=True, timeout=120, check=False)


@pytest.mark.parametrize("is_relative", [False, True])
def test_site_keeps_its_data_after_the_move_that_the_refusal_shows(project: Path, is_relative: bool) -> None:
    old, new = project / "my data" / "n1", project.parent / "shop-data"
    with geraft.open(old, Structures, id="n1", members={"n1": os.environ["GERAFT_LISTEN"]}) as store:
        store.counter("visits").add()
    files = {path: path.stat().st_mtime_ns for path in old.rglob("*")}
    refused = run(project, directory="my data/n1" if is_relative else old)
    assert refused.returncode and files == {path: path.stat().st_mtime_ns for path in old.rglob("*")}
    (move,) = set(re.findall(r"`(mv '/.*) NEW`", refused.stderr))
    subprocess.run(f"{move} {new}", shell=True, check=True)
    assert run(project, directory=new).stdout == "2\n"
    wait_until_unused_process_ends(storage_in(new))


def test_site_without_a_directory_fails_only_where_it_needs_data(project: Path) -> None:
    for arguments in (), ("geraft", "status"), ("geraft", "backup", "all.geraft"):
        done = run(project, *arguments)
        assert done.returncode and "GERAFT_DIRECTORY" in done.stderr.splitlines()[-1], done.stderr
    is_django = "django" in (project / "site_.py").read_text()
    for arguments in [("check",), ("collectstatic", "--no-input"), ("makemigrations",)] if is_django else [("routes",)]:
        done = run(project, *arguments)
        assert done.returncode == 0, done.stderr
    assert not list(project.parent.rglob("log.db*"))


@pytest.mark.skipif(not shutil.which("git"), reason="needs git")
def test_git_sees_no_data_directory(tmp_path: Path) -> None:
    def command(*arguments: str) -> list[str]:
        return [sys.executable, "-m", "geraft", *arguments]

    first, second = free_addresses(2)
    with geraft.open(tmp_path / "opened", Structures, id="n1", members={"n1": first}) as store:
        store.dict("users")["ann"] = "password"
        subprocess.run(command("backup", "saved", "--seeds", first), cwd=tmp_path, check=True, timeout=120)
    restore = command("restore", "saved", "--data-dir", "restored", "--id", "n1", "--bootstrap", f"n1={first}")
    subprocess.run([*restore, "--app", "geraft.structures:Structures"], cwd=tmp_path, check=True, timeout=120)
    with subprocess.Popen(
        command("serve", "--data-dir", "served", "--bootstrap", f"n1={second}"), cwd=tmp_path
    ) as node:
        try:
            wait_until("the node has started", (tmp_path / "served/.gitignore").exists, 60)
        finally:
            node.terminate()
    subprocess.run(["git", "init", "--quiet"], cwd=tmp_path, check=True)
    assert subprocess.check_output(["git", "status", "--porcelain"], cwd=tmp_path, text=True) == "?? saved\n"


@pytest.mark.skipif(not shutil.which("git"), reason="needs git")
@pytest.mark.parametrize("is_current_directory", [False, True])
def test_files_of_the_user_are_not_hidden_from_git(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_current_directory: bool
) -> None:
    (directory := tmp_path / "data").mkdir()
    if is_current_directory:
        monkeypatch.chdir(directory)
    else:
        (directory / "log.py").touch()
    with geraft.open(directory, Structures, id="n1", members={"n1": free_addresses(1)[0]}):
        (directory / "log.py").touch()
    subprocess.run(["git", "init", "--quiet"], cwd=tmp_path, check=True)
    seen = subprocess.check_output(["git", "ls-files", "--others", "--exclude-standard"], cwd=tmp_path, text=True)
    assert seen.split() == ["data/.gitignore", "data/log.py"]
