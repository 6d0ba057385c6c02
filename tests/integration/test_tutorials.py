"""Every command in a `console` block of the manual prints the documented output. Each page starts some servers.

The commands of a page run in one shell. In their output, "..." stands for any text. HTML comments, which readers do
not see, describe the steps that a reader takes by hand:

<!-- terminals: n1 n2 -->   the commands of the next block are servers, each in a terminal with one of these names
<!-- ctrl-c: n1 n2 -->      press Ctrl-C in these terminals, and wait until their servers have ended
<!-- kill: n1 -->           end all processes of these terminals, and the nodes that they have spawned, with SIGKILL
<!-- run: COMMAND -->       run a command that only the test needs, such as a wait
<!-- output varies -->      the commands of the next block must succeed, and print the first word of their output
"""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

import pytest
from forked_commands import ForkedCommands

from geraft.testing import fork_server
from geraft.testing.cluster import free_addresses

pytestmark = [
    pytest.mark.slow,
    pytest.mark.required,
    pytest.mark.skipif(not find_spec("gunicorn"), reason="make .venv/dev installs gunicorn"),
    pytest.mark.skipif(not shutil.which("curl") or not shutil.which("bash"), reason="the pages use curl and a shell"),
    pytest.mark.skipif(not fork_server.POSSIBLE, reason="this system can't wait for the end of any process"),
]

ROOT = Path(__file__).resolve().parents[2]
PROGRAMS = Path(__file__).with_name("programs")
DOCS = ROOT / "docs"
PAGES = sorted(str(page.relative_to(DOCS)) for page in DOCS.rglob("*.md") if "```console" in page.read_text())

PREAMBLE = r"""
set -m                                   # each server has a process group, as in a terminal
curl() { command curl -sSf --max-time 100 --retry 200 --retry-delay 1 --retry-all-errors --retry-max-time 200 "$@"; }
signal() { sent=$1; shift; for pid; do kill -$sent -- -$pid || return; done; wait "$@"; return 0; }
is_spawned() { grep -qsa node_process /proc/$1/cmdline; }
spawned() { for name; do node=$(head -n 1 *-data/$name/log.db.lock) && is_spawned $node && echo $node; done; }
nodes_end() { while [ "$(spawned "$@")" ]; do sleep 0.1; done; }
kill_nodes() { for node in $(spawned "$@"); do kill -KILL $node; done; nodes_end "$@"; }
again() { for turn in 1 2 3 4 5; do all=$(command "$@") && echo "$all" && return; sleep 2; done; return 1; }
flask() { case "$*" in *" geraft "*) again flask "$@";; *) command flask "$@";; esac; }
python() { case "$*" in *" geraft "*) again python "$@";; *) command python "$@";; esac; }
feeds() { for turn in {1..60}; do all=$(command geraft feed list) && [ "$all" ] && break; sleep 1; done; echo "$all"; }
geraft() { case "$*" in "feed list") feeds;; *) again geraft "$@";; esac; }
"""
"""Readers see when a server is ready, and when a program has started or ended. The shell needs explicit waits."""

EXACTLY_ONCE = {"GERAFT_EXACTLY_ONCE": "true"}
"""The shell is faster than a reader, so a write may reach a node that has just ended."""


class Step(NamedTuple):
    """A line for the shell, and the output that the page shows for it."""

    command: str
    output: str = ""
    is_server: bool = False

    def accepts(self, status: int, output: str, errors: str) -> bool:
        """A command may fail only if the page shows the end of its error message."""
        if status and (not self.output or self.output.endswith("...")):
            return False
        pattern = ".*".join(map(re.escape, self.output.split("...")))
        return bool(re.fullmatch(pattern, (output + errors if status else output).rstrip(), re.DOTALL))


def steps_of(page: str) -> list[Step]:
    steps: list[Step] = []
    terminals: list[str] = []
    varies = False
    marks = r"<!-- (terminals|ctrl-c|kill|run|output varies)(?:: (.*?))? -->|```console\n(.*?)```"
    for mark, words, block in re.findall(marks, page, re.DOTALL):
        if mark == "terminals":
            terminals = words.split()
        elif mark == "output varies":
            varies = True
        elif mark == "run":
            steps.append(Step(words, "..."))
        elif mark:
            pids = " ".join(f"$pid_of_{name}" for name in words.split())
            steps.append(Step(f"signal {'KILL' if mark == 'kill' else 'INT'} {pids}"))
            if mark == "kill":  # a spawned node has a session of its own, and would outlive its lost machine
                steps.append(Step(f"kill_nodes {words}"))
        else:
            typed = [part.partition("\n")[::2] for part in block.removeprefix("$ ").split("\n$ ")]
            if terminals:
                for name, (command, _) in zip(terminals, typed, strict=True):
                    steps.append(Step(f"env {command} >> {name}.log 2>&1 & pid_of_{name}=$!", is_server=True))
            else:
                for command, output in typed:
                    shown = f"...{output.split()[0]}..." if varies and output.strip() else output.rstrip()
                    steps.append(Step(command, shown))
            terminals, varies = [], False
    return steps


DJANGO_SITE = """
```python
# wall/models.py
from django.db import models


class Note(models.Model):
    text = models.TextField()
```

```python
# wall/pages.py
from django.http import HttpResponse
from django.urls import include, path
from django.views.decorators.csrf import csrf_exempt

from wall.models import Note


@csrf_exempt
def notes(request):
    if request.method == "POST":
        Note.objects.create(text=request.body.decode())
    return HttpResponse(f"{Note.objects.count()} pinned\\n")


urlpatterns = [path("notes", notes), path("health/", include("geraft_django.urls"))]
```

```python
# cluster.py
from wall.settings import *

ROOT_URLCONF = "wall.pages"
INSTALLED_APPS += ["geraft_django", "wall"]
MIDDLEWARE.insert(0, "geraft_django.middleware.GeraftMiddleware")
DATABASES = {"default": {"ENGINE": "geraft_django.db"}}
CACHES = {"default": {"BACKEND": "geraft_django.cache.GeraftCache"}}
```

```console
$ django-admin startproject wall .
$ export DJANGO_SETTINGS_MODULE=cluster GERAFT_DIRECTORY=~/wall-data/n1 GERAFT_ROLE=spawn GERAFT_CONSISTENCY=lease
$ python manage.py makemigrations wall -v 0
$ python manage.py migrate -v 0
```
"""
"""A site that counts its notes, in the notation of the pages. programs/wall.py is the same site in Flask."""

FLASK_SITE = """
```console
$ export GERAFT_DIRECTORY=~/wall-data/n1 GERAFT_ROLE=spawn GERAFT_CONSISTENCY=lease
```
"""

ONE_MACHINE = """
<!-- terminals: n1 -->
```console
$ gunicorn -b 127.0.0.1:8001 wall.wsgi
```
```console
$ curl -d "Hello" http://127.0.0.1:8001/notes
1 pinned
```
"""

THREE_MACHINES = """
```console
$ (umask 077; python manage.py geraft secret > secret)
$ export GERAFT_SECRET_FILE=secret GERAFT_MEMBERS=n1=127.0.0.1:7001,n2=127.0.0.1:7002,n3=127.0.0.1:7003
```
<!-- terminals: n1 n2 n3 -->
```console
$ GERAFT_DIRECTORY=~/wall-data/n1 gunicorn -b 127.0.0.1:8001 wall.wsgi
$ GERAFT_DIRECTORY=~/wall-data/n2 gunicorn -b 127.0.0.1:8002 wall.wsgi
$ GERAFT_DIRECTORY=~/wall-data/n3 gunicorn -b 127.0.0.1:8003 wall.wsgi
```
```console
$ curl http://127.0.0.1:8002/notes http://127.0.0.1:8003/notes
1 pinned
1 pinned
```
<!-- run: while python manage.py geraft cluster-info | grep -q learner; do sleep 1; done -->
<!-- run: until python manage.py geraft status --check --must-survive; do sleep 1; done -->
"""
"""The steps of operations/set-up.md for a site that has data, with terminals in place of machines."""


def accidents_of_the_grown_site() -> str:
    """Return the steps of operations/practice.md for the site that counts its notes, of which it has three."""
    page = (DOCS / "operations/practice.md").read_text().replace("book", "wall")
    page = re.sub(r"curl (\S+)/enter/carol\n.*", r"curl -d carol \1/notes\n4 pinned", page)
    page = re.sub(r"curl (\S+)/enter/mallory\n.*", r"curl -d mallory \1/notes\n5 pinned", page)
    return re.sub(r"/\nHello stranger.*", "/notes\n4 pinned", page).replace("8001/ -->", "8001/notes -->")


def test_deleted_rows_come_back_with_the_commands_of_the_page(tmp_path: Path) -> None:
    """The site runs on one machine, with a continuous backup."""
    pytest.importorskip("geraft_django", reason="make .venv/dev installs it")
    site = DJANGO_SITE.replace("GERAFT_ROLE=spawn", "GERAFT_ROLE=spawn GERAFT_BACKUP_URL=$PWD/bucket") + ONE_MACHINE
    mistake = """
<!-- run: sleep 1; date '+%F %T.%N' > before; sleep 1; python manage.py dbshell "DELETE FROM wall_note" -->
<!-- run: until python manage.py geraft db export probe --force --at "$(cat before)" | grep lasted; do sleep 1; done -->
"""
    (commands,) = re.findall(r"```console\n.*?```", (DOCS / "operations/recovery.md").read_text(), re.DOTALL)
    commands = commands.replace('--at "10 minutes ago"', '--at "$(cat before)"')
    end = "\n```console\n$ curl http://127.0.0.1:8001/notes\n1 pinned\n```\n<!-- kill: n1 -->"
    assert commands.count("\n$ ") == 5
    run_page(site + mistake + commands + end, tmp_path)


@pytest.mark.parametrize("framework", ["django", pytest.param("flask", marks=pytest.mark.extended)])
def test_site_grows_to_three_machines_behind_nginx_and_survives_accidents(tmp_path: Path, framework: str) -> None:
    """The configuration of nginx is that of operations/set-up.md, with local addresses.

    The accidents follow because, unlike in the tutorials, the secret names a cluster, and two members have joined it.
    """
    pytest.importorskip(f"geraft_{framework}", reason="make .venv/dev installs it")
    (servers,) = re.findall(r"```nginx\n(.*?)```", (DOCS / "operations/set-up.md").read_text(), re.DOTALL)
    servers = re.sub(r"10\.0\.0\.(\d):8000", r"127.0.0.1:800\1", servers).replace(
        "listen 80;", "listen 127.0.0.1:8080;"
    )
    behind_nginx = f"""
```nginx
# nginx.conf
pid nginx.pid;
error_log nginx.log;
events {{}}
http {{
access_log off;
{servers}}}
```
```console
$ nginx -p $PWD -c nginx.conf
$ curl -d "Through the balancer" http://127.0.0.1:8080/notes
2 pinned
$ for page in health/ geraft/ready; do command curl -so /dev/null -w '%{{http_code}}\\n' 127.0.0.1:8080/$page; done
404
404
```
<!-- kill: n1 -->
```console
$ curl -d "One machine is down" http://127.0.0.1:8002/notes
3 pinned
$ curl http://127.0.0.1:8003/notes
3 pinned
$ status() {{ command curl -so body -w '%{{http_code}}' http://127.0.0.1:8080/notes; }}
$ for turn in 1 2 3; do while [ $(status) = 503 ]; do sleep 1; done; cat body; rm body; done
3 pinned
3 pinned
3 pinned
$ nginx -p $PWD -c nginx.conf -s stop
```
<!-- ctrl-c: n2 n3 -->
"""
    show = 'dbshell "SELECT text FROM wall_note"' if framework == "django" else "geraft data notes"
    steps = f"{ONE_MACHINE}```console\n$ python manage.py {show}\nHello\n```\n<!-- ctrl-c: n1 -->"
    steps += THREE_MACHINES + behind_nginx + accidents_of_the_grown_site()
    if framework == "flask":
        shutil.copy(PROGRAMS / "wall.py", tmp_path)
        steps = steps.replace("wall.wsgi", "wall:app").replace("python manage.py geraft", "flask --app wall geraft")
    run_page((FLASK_SITE if framework == "flask" else DJANGO_SITE) + steps, tmp_path)


PAGES_IN_CI = ("start/django.md", "start/flask.md", "operations/practice.md", "start/state-machine.md")
PACKAGES = {
    "start/django.md": ["geraft_django"],
    "start/flask.md": ["geraft_flask"],
    "operations/practice.md": ["geraft_django"],
    "sites/tasks.md": ["geraft_jobs"],
    "sites/celery.md": ["geraft_jobs", "celery"],
}
"""The optional packages that a page needs."""
EARLIER_PAGES = {"operations/practice.md": "start/django.md"}
"""The pages that continue another page, and so are played after it in the same shell."""


def test_the_pages_that_ci_must_play_are_found() -> None:
    assert {*PAGES_IN_CI, *PACKAGES} <= {*PAGES}


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=() if name in PAGES_IN_CI else pytest.mark.extended)
        for name in PAGES
        if name != "operations/recovery.md"
    ],
)
def test_tutorial_commands_print_the_documented_output(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    for package in PACKAGES.get(name, []):
        pytest.importorskip(package, reason="make .venv/dev installs it")
    if "geraft_jobs" in PACKAGES.get(name, []):
        monkeypatch.delenv("GERAFT_PLUGINS_OFF")  # `geraft worker` is the command of a plugin
    earlier = (DOCS / EARLIER_PAGES[name]).read_text() if name in EARLIER_PAGES else ""
    run_page(earlier + (DOCS / name).read_text(), tmp_path)


@pytest.mark.extended
def test_flask_site_is_operated_with_the_commands_that_the_page_gives_for_flask(tmp_path: Path) -> None:
    """The site keeps its notes in a list, so this run also replaces, restores and recovers a structure."""
    pytest.importorskip("geraft_flask", reason="make .venv/dev installs it")
    tutorial = (DOCS / "start/flask.md").read_text()
    page = (DOCS / "operations/practice.md").read_text()
    for django, flask in re.findall(r"^\| `(.*?)` \| `(.*?)`", page, re.MULTILINE):
        pattern = re.escape(django).replace("PORT", r"(?P<port>\d+)").replace("NAME", r"(?P<name>\w+)")
        replacement = flask.replace("PORT", r"\g<port>").replace("NAME", r"\g<name>")
        page = re.sub(pattern + "$" * django.endswith("/"), replacement, page, flags=re.MULTILINE)
    page = page.replace("8001/ -->", "8001/notes -->")
    notes = [step.output for step in steps_of(tutorial) if step.output.startswith("- ")][-1]
    page = re.sub(r"Welcome, \w+", "pinned", page).replace("Hello stranger. Guests: ann, anna, bob, ", f"{notes}\n- ")
    assert [step.command for step in steps_of(page) if re.search(r"book|enter", step.command)] == []
    run_page(tutorial + page, tmp_path)


def run_page(page: str, tmp_path: Path) -> None:
    """Write the files of the page, run its commands on free ports, and compare their output with the page."""
    page = re.sub(r"~(?=/\w+-data)", f"{tmp_path}-home", page)  # outside the project
    places = sorted(set(re.findall(r"127\.0\.0\.\d:\d+", page)))
    free = dict(zip(places, free_addresses(len(places)), strict=True))
    page = re.sub(r"127\.0\.0\.\d:\d+", lambda place: free[place[0]], page)
    page = page.replace('"MEMBERS": ', '"EXACTLY_ONCE": True, "MEMBERS": ')
    page = page.replace('"geraft_django.db"}', '"geraft_django.db", "OPTIONS": {"timeout": 60}}')
    for file, code in re.findall(r"```\w+\n# (\S+)\n(.*?)```", page, re.DOTALL):
        assert (tmp_path / file).resolve().is_relative_to(tmp_path.resolve()), f"{file} is outside of the test"
        (tmp_path / file).parent.mkdir(exist_ok=True)
        (tmp_path / file).write_text(code)
    programs = tmp_path / "bin"
    programs.mkdir()
    if not shutil.which("nginx"):
        balancer = PROGRAMS / "balancer.py"
        (programs / "nginx").write_text(f'#!/bin/sh\nexec {sys.executable} {balancer} "$@"\n')
        (programs / "nginx").chmod(0o755)

    steps = steps_of(page)
    assert len(steps) >= page.count("\n$ ") > 0
    path = f"{programs}:{Path(sys.executable).parent}:{os.environ['PATH']}"
    script = PREAMBLE
    for number, step in enumerate(steps):
        script += f"PATH={path if step.is_server else f'{tmp_path}/forked:{path}'}\n"  # signals must reach a server
        script += f"exec > {number}.out 2> {number}.err\n{step.command}\necho $? > {number}.status\n"
        script += "echo $! >> pids\n" * step.is_server
    try:
        with ForkedCommands(tmp_path / "forked"):
            subprocess.run(
                ["bash", "-c", script],
                cwd=tmp_path,
                env={**os.environ, **EXACTLY_ONCE, "PATH": path},
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                timeout=540,
                check=False,
            )
    finally:
        for pids in (tmp_path / "pids", tmp_path / "nginx.pid"):
            for pid in pids.read_text().split() if pids.exists() else ():
                try:
                    os.killpg(int(pid), signal.SIGKILL)
                except ProcessLookupError:
                    pass
    logs = "\n".join(f"{log.name}: {log.read_text()[-1500:]}" for log in sorted(tmp_path.glob("*.log")))
    for number, step in enumerate(steps):
        status, output, errors = ((tmp_path / f"{number}.{kind}").read_text() for kind in ("status", "out", "err"))
        assert step.accepts(int(status), output, errors), f"$ {step.command}\n{output}{errors}{status}{logs}"
    if "backup monday.geraft" in page:
        assert (tmp_path / "monday.geraft").exists(), logs
