"""Uploaded files of a Flask site, on a real node."""

from __future__ import annotations

import io
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

pytest.importorskip("geraft_flask", reason="make .venv/dev installs it")
pytest.importorskip("apsw", reason="make .venv/dev installs it")

from flask import Flask
from geraft_flask import Geraft, uploads

from geraft.db.link import DatabaseLink
from geraft.errors import ConfigError
from geraft.testing.cluster import free_addresses

pytestmark = pytest.mark.slow  # the first test starts a node

MANUAL = Path(__file__).resolve().parents[3] / "docs" / "sites/uploads.md"


def new_site(directory: Path) -> tuple[Flask, Geraft[Any]]:
    """Return a site with the views of the manual."""
    app = Flask(__name__)
    app.config.update(GERAFT_DIRECTORY=str(directory), GERAFT_MEMBERS={"n1": free_addresses(1)[0]})
    (code,) = [one for one in re.findall(r"```python\n(.*?)```", MANUAL.read_text(), re.DOTALL) if "@app" in one]
    exec(code, {"app": app})
    return app, Geraft(app)


@pytest.fixture(scope="module")
def app(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Flask]:
    app, extension = new_site(tmp_path_factory.mktemp("site") / "n1")
    yield app
    extension.stop()


def post(app: Flask, name: str, content: bytes) -> Any:
    return app.test_client().post("/media/", data={"file": (io.BytesIO(content), name)})


def test_view_of_the_manual_serves_only_the_public_folder(app: Flask) -> None:
    with app.app_context():
        uploads.save("secret", io.BytesIO(b"text"))
    for name in "secret", "../secret", "a/%2e%2e/..%2fsecret":
        assert app.test_client().get(f"/media/{name}").status_code == 404, name


def test_source_of_text_is_refused(app: Flask) -> None:
    source: Any = io.StringIO("text")
    with app.app_context():
        with pytest.raises(TypeError):
            uploads.save("text", source)
        assert not uploads.files().exists("text")


def test_dot_is_refused_in_a_url_but_not_in_a_name_of_the_site(app: Flask) -> None:
    with app.test_request_context("/own"):
        uploads.save("public/dotted", io.BytesIO(b"text"))
        assert uploads.send("./public/dotted").status_code == 200
    found = [app.test_client().get(f"/media/{name}").status_code for name in ("dotted", "./dotted", "%2e/dotted")]
    assert found == [200, 404, 404]


def test_file_is_read_by_a_path_outside_the_static_folder(app: Flask, tmp_path: Path) -> None:
    with app.app_context():
        uploads.save("logo.png", io.BytesIO(b"logo"))
        assert Path(uploads.path("logo.png", copies_directory=tmp_path)).read_bytes() == b"logo"
        with pytest.raises(ConfigError, match="everybody"):
            uploads.path("logo.png", copies_directory=f"{app.static_folder}/copies")
        with pytest.raises(ValueError, match="leaves its folder"):
            uploads.path("public/../logo.png", copies_directory=tmp_path)


def test_file_is_saved_opened_and_deleted(app: Flask) -> None:
    with app.app_context():
        assert uploads.save("a//b", io.BytesIO(b"old")) == "a/b"
        with pytest.raises(FileExistsError):
            uploads.save("a/b", io.BytesIO(b"refused"))
        uploads.save("a/b", io.BytesIO(b"one\ntwo"), overwrite=True)
        assert list(uploads.open("a/b")) == [b"one\n", b"two"]
        uploads.delete("a/b")
        with pytest.raises(FileNotFoundError):
            uploads.open("a/b")


@pytest.mark.parametrize(("setting", "consistency"), [("lease", "lease"), ("stale", "linearizable")])
def test_files_are_read_under_the_lease_but_never_stale(tmp_path: Path, setting: str, consistency: str) -> None:
    app, extension = new_site(tmp_path / "n1")
    app.config["GERAFT_CONSISTENCY"] = setting
    spy = patch.object(DatabaseLink, "ask_for_version", autospec=True, side_effect=DatabaseLink.ask_for_version)
    try:
        url = post(app, "a.txt", b"content").text
        with spy as ask:
            assert app.test_client().get(url).data == b"content"
    finally:
        extension.stop()
    assert {call.args[1] for call in ask.call_args_list} == {consistency}


def test_file_is_sent_with_ranges_conditions_and_safe_headers(app: Flask) -> None:
    def get(**headers: str) -> tuple[int, str | None, bytes]:
        response = app.test_client().get(url, headers={key.replace("_", "-"): one for key, one in headers.items()})
        return response.status_code, response.headers.get("Content-Range"), response.data

    content = b"0123456789" * 100_000
    url = post(app, "a.svg", content).text
    headers = dict(app.test_client().head(url).headers)
    tag = headers.pop("ETag")
    assert headers == {
        "Content-Type": "image/svg+xml",
        "Content-Length": "1000000",
        "Content-Security-Policy": "sandbox",
        "X-Content-Type-Options": "nosniff",
        "Accept-Ranges": "bytes",
        "Content-Encoding": "identity",
        "Date": headers["Date"],
    }
    assert get() == get(range="bytes=2-4", if_range='"old"') == (200, None, content)
    assert get(range="bytes=500002-600004") == (206, "bytes 500002-600004/1000000", content[500002:600005])
    assert get(range="bytes=1000000-")[:2] == (416, "bytes */1000000")
    assert get(if_none_match=tag) == (304, None, b"")
    assert [app.test_client().get(f"/media/{name}").status_code for name in ("b", "../a", "%00")] == [404] * 3


def test_large_file_gets_413(app: Flask) -> None:
    assert post(app, "large", bytes(5_000_001)).status_code == 413


def test_cluster_in_memory_has_files_of_its_own(tmp_path: Path) -> None:
    app, extension = new_site(tmp_path / "n1")
    for content in (b"first", b"second"):
        with extension.cluster_in_memory(), app.app_context():
            assert uploads.open(uploads.save("a", io.BytesIO(content))).read() == content
    assert list(tmp_path.iterdir()) == []


def test_files_of_a_stopped_site_and_of_its_encrypted_backup_are_exported(tmp_path: Path) -> None:
    def export(directory: str, *arguments: str) -> dict[str, bytes]:
        app.test_cli_runner().invoke(
            args=["geraft", "export-media", str(tmp_path / directory), *arguments], catch_exceptions=False
        )
        return {file.name: file.read_bytes() for file in (tmp_path / directory).glob("*")}

    pytest.importorskip("fsspec", reason="make .venv/dev installs it")
    (tmp_path / "key").write_text("ab" * 32)
    app, extension = new_site(tmp_path / "n1")
    app.config.update(GERAFT_BACKUP_URL=str(tmp_path / "bucket"), GERAFT_BACKUP_KEY_FILE=str(tmp_path / "key"))
    try:
        with app.app_context():
            uploads.save("deleted", io.BytesIO(b"1"))
            deadline = time.monotonic() + 60
            while not export("probe", "--at", before := datetime.now(UTC).isoformat()):
                assert time.monotonic() < deadline
                time.sleep(0.2)  # the process of the backup starts, and saves once a second
            time.sleep(0.1)  # the cluster's clock may differ a little from that of the system
            uploads.delete("deleted")
            uploads.save("later", io.BytesIO(b"2"))
    finally:
        extension.stop()
    assert export("present") == {"later": b"2"}
    (tmp_path / "n1").rename(tmp_path / "lost")
    assert export("earlier", "--at", before) == {"deleted": b"1"}


def test_plugin_is_imported_without_apsw() -> None:
    subprocess.run([sys.executable, "-c", "import sys; sys.modules['apsw'] = None; import geraft_flask"], check=True)


def test_range_of_a_replaced_file_is_refused(app: Flask) -> None:
    url = post(app, "a.txt", b"0123456789").text
    etag = app.test_client().get(url).headers["ETag"]
    answers = [app.test_client().get(url, headers={"Range": "bytes=5-", "If-Match": tag}) for tag in (etag, '"old"')]
    assert [answer.status_code for answer in answers] == [206, 412]
