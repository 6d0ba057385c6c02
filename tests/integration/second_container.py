"""A site's commands and pages run in a second container, which has the directory of n1 and can't reach its port.

    unshare --net python second_container.py ID ...

The arguments are the members. Several members have a secret, and listen at another address than the listed one. The
files go into the working directory.
"""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

from geraft.security.secret import new_secret
from geraft.testing.namespaces import PORT, Namespaces

SETTINGS = """
import os
SECRET_KEY = "for this test"
ALLOWED_HOSTS = ["*"]
ROOT_URLCONF = "geraft_django.urls"
INSTALLED_APPS = ["geraft_django", "django.contrib.contenttypes"]
DATABASES = {"default": {"ENGINE": "geraft_django.db"}}
GERAFT = {name: os.environ.get(f"GERAFT_{name}") for name in ("DIRECTORY", "MEMBERS", "LISTEN", "ROLE")}
"""
FIRST = """
import django, sys
django.setup()
from geraft_django import store
from geraft.testing.cluster import wait_until
wait_until("a ready node", lambda: not store().node.status().not_ready_reason)
print("ready", flush=True)
sys.stdin.read()
"""
SECOND = """
import django, flask, geraft_flask, sqlalchemy, sys
django.setup()
from django.core.management import call_command
from django.test import Client
from geraft import signals
from geraft.db import migration_lock
from geraft.testing.cluster import wait_until
from geraft_django import store

site = flask.Flask("shop")
geraft_flask.Geraft(site)
site.register_blueprint(geraft_flask.pages)
node, leaders = store().node, []
signals.leader_changed.connect(lambda sender, leader_id, **_: leaders.append(leader_id), weak=False)
(own_address,) = (member.address for member in node.cluster_info().members if member.id == "n1")

for leader in sys.argv[1:3]:
    if node.status().leader_id != leader:
        call_command("geraft", "transfer", leader)
    wait_until("the signal", lambda: leader in leaders)
    call_command("migrate")
    call_command("dbshell", "--", f"CREATE TABLE under_{leader} (id)")
    call_command("geraft", "status", "--check")
    call_command("geraft", "backup", f"{leader}.geraft")
    call_command("geraft", "snapshot", own_address)
    call_command("geraft", "db", "export", f"{leader}.sqlite3")
    wait_until("Django's page", lambda: Client().get("/").status_code == 200)
    wait_until("Flask's page", lambda: site.test_client().get("/geraft/ready").status_code == 200)
    done = site.test_cli_runner().invoke(args=["geraft", "status", "--check"])
    assert done.exit_code == 0, done.output
    with site.app_context(), sqlalchemy.create_engine("geraft://").connect() as connection, migration_lock(connection):
        assert sqlalchemy.inspect(connection).has_table(f"under_{leader}")
"""
OWN_PROCESSES = ("unshare", "--pid", "--mount-proc", "--kill-child")
VOLUMES = "a path that is too long for a socket" * 3


def main(ids: list[str]) -> None:
    Path("settings.py").write_text(SETTINGS)
    os.environ.update(DJANGO_SETTINGS_MODULE="settings", HOME=os.getcwd())  # a home may contain data directories
    with Namespaces([*ids, "second"], "host") as network, network.cut([("second", "n1")]), ExitStack() as running:

        def container(name: str, id: str, program: str) -> list[str]:
            volume = ("env", f"GERAFT_DIRECTORY={Path(VOLUMES, id).absolute()}")
            return [*network.prefix(name), *OWN_PROCESSES, *volume, sys.executable, "-c", program, *ids]

        if len(ids) > 1:
            members = ",".join(f"{id}={network.address(id)}" for id in ids)
            os.environ.update(GERAFT_MEMBERS=members, GERAFT_SECRET=new_secret(), GERAFT_LISTEN=f"0.0.0.0:{PORT}")
        outputs = []
        for id in ids:
            first = subprocess.Popen(container(id, id, FIRST), stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            running.enter_context(first)
            running.callback(first.kill)
            outputs.append(first.stdout)
        assert all(output and output.readline() == b"ready\n" for output in outputs)
        subprocess.run(container("second", "n1", SECOND), check=True, timeout=400)


if __name__ == "__main__":
    main(sys.argv[1:])
