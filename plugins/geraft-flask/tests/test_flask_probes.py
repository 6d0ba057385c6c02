"""The pages for health and readiness run no code of the site."""

from __future__ import annotations

import pytest

pytest.importorskip("geraft_flask", reason="make .venv/dev installs it")

from flask import Flask, abort
from geraft_flask import Geraft, pages

from geraft.errors import NoLeader


@pytest.mark.parametrize("prefix", ["/geraft", "/inner/state"])
def test_only_probes_skip_the_hooks_and_the_session(monkeypatch: pytest.MonkeyPatch, prefix: str) -> None:
    app, calls = Flask(__name__), []
    extension = Geraft(app)
    app.register_blueprint(pages, url_prefix=prefix)
    app.add_url_rule("/own/health", "own", lambda: "secret")
    app.before_request(lambda: abort(401))
    app.teardown_appcontext(lambda error: calls.append("teardown"))
    monkeypatch.setattr(app.session_interface, "open_session", lambda *_: calls.append("session"))
    get = app.test_client().get
    with extension.cluster_in_memory() as cluster:
        extension.start()
        assert get(f"{prefix}/ready").json["ready"] is True
        cluster.unreachable = NoLeader("cut off")
        assert get(f"{prefix}/health").json == {"healthy": True}
        answer = get(f"{prefix}/ready")
        assert (answer.status_code, answer.headers["Cache-Control"], calls) == (503, "no-store", [])
        for path in (f"{prefix}/status", f"{prefix}/metrics", "/own/health", "/missing/ready"):
            assert get(path).status_code == 401
        assert set(calls) == {"session", "teardown"}
