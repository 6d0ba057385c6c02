"""Does what the worker of a site does. An import of gRPC ends the process with status 3, also during its exit."""

# ruff: noqa: E402  (what is patched must be patched before it is imported)

import os
import sys
import traceback

FRAMEWORK, MODE, DIRECTORY, ADDRESS = sys.argv[1:]


class NoGrpc:
    def find_spec(self, name, path, target=None):
        if name == "grpc":
            traceback.print_stack()
            os._exit(3)  # an ImportError might be caught


sys.meta_path.insert(0, NoGrpc())
if MODE == "gevent":
    from gevent import monkey

    monkey.patch_all()

import signal
from contextlib import suppress

from geraft import Client, signals
from geraft.common.time_limits import time_limits
from geraft.errors import NothingHappened
from geraft.opening import storage_in
from geraft.storage.store_lock import holder_of
from geraft.testing.cluster import wait_until

SETTINGS = {"ROLE": "spawn", "DIRECTORY": DIRECTORY, "MEMBERS": f"n1={ADDRESS}", "TIMEOUT_SECONDS": 60}


def use_django():
    import django
    from django.conf import settings

    settings.configure(
        SECRET_KEY="for this test",
        ALLOWED_HOSTS=["*"],
        ROOT_URLCONF="geraft_django.urls",
        INSTALLED_APPS=["geraft_django"],
        MIDDLEWARE=["geraft_django.middleware.GeraftMiddleware"],
        CACHES={"default": {"BACKEND": "geraft_django.cache.GeraftCache"}},
        DATABASES={"default": {"ENGINE": "geraft_django.db"}},
        GERAFT=SETTINGS,
    )
    django.setup()
    from django import test
    from django.core.cache import cache
    from django.core.files.base import ContentFile
    from django.core.management import call_command
    from django.db import connection
    from geraft_django import store
    from geraft_django.sessions import SessionStore
    from geraft_django.storage import GeraftStorage

    with cache.lock("page", lease_seconds=60.0):
        assert cache.get_or_set("page", "text") == "text"
    SessionStore().create()
    with connection.cursor() as cursor:
        cursor.execute("create table notes (text)")
        cursor.execute("select * from notes")
    uploads = GeraftStorage()
    assert uploads.open(uploads.save("a.txt", ContentFile(b"text"))).read() == b"text"
    call_command("geraft", "status")
    return store(), lambda: test.Client().get("/").status_code == 200


def use_flask():
    from flask import Flask
    from geraft_flask import Geraft, current_geraft, operator_pages, pages

    app = Flask(__name__)
    app.config.update({f"GERAFT_{name}": value for name, value in SETTINGS.items()})
    Geraft(app)
    app.register_blueprint(pages)
    app.register_blueprint(operator_pages)
    app.app_context().push()
    paths = [f"/geraft/{page}" for page in ("health", "ready", "status", "metrics")]
    return current_geraft, lambda: all(app.test_client().get(path).status_code == 200 for path in paths)


store, pages_work = use_django() if FRAMEWORK == "django" else use_flask()
node = store.node
wait_until("the pages work", pages_work, 60)

commits = []
signals.committed.connect(lambda sender, **fields: commits.append(fields), weak=False)
wait_until("a signal arrives", lambda: store.counter("visits").add() and commits, 60)
changes = iter(store.dict("notes").watch(""))
store.dict("notes")["last"] = "visit"
next(changes)
store.queue("tasks").put("mail")
assert node.cluster_info().leader_id == "n1" and node.read_index() and node.measurements()

with Client(ADDRESS) as remote:
    assert remote.status().id == remote.status(ADDRESS).id == "n1"
    assert remote.get_config(ADDRESS) and remote.unreached(ADDRESS) == {} and remote.take_snapshot()

    time_limits.client_last_attempt_seconds = 3600.0  # a status must end at its own timeout
    node_process = holder_of(storage_in(DIRECTORY).lock_path)[0]
    for fault in (signal.SIGSTOP, signal.SIGKILL):
        os.kill(node_process, fault)
        for ask in (node.status, remote.cluster_info, remote.status):
            with suppress(NothingHappened):
                ask(timeout_seconds=0.05)
    wait_until("the pages work again", pages_work, 60)
    assert node.status().id == remote.status(ADDRESS).id == "n1"
