"""GeraftStorage, its view and its import command on a real node, which runs in the process of the tests."""

from __future__ import annotations

import asyncio
import gzip
import io
import os
import re
import subprocess
import sys
import time
import warnings
from collections.abc import Iterator
from contextlib import closing
from datetime import UTC, datetime
from functools import partial
from operator import methodcaller
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

pytest.importorskip("geraft_django", reason="make .venv/dev installs it")
pytest.importorskip("apsw", reason="make .venv/dev installs it")

from django.core import mail
from django.core.exceptions import ImproperlyConfigured, SuspiciousFileOperation
from django.core.files.base import ContentFile, File
from django.core.files.storage import FileSystemStorage, default_storage, storages
from django.core.management import CommandError, call_command
from django.core.signals import request_finished
from django.db import connections
from django.db.models.fields.files import FieldFile, FileField
from django.http import Http404, HttpRequest, HttpResponse
from django.test import AsyncClient, Client, RequestFactory, override_settings
from django.test.utils import setup_test_environment, teardown_test_environment
from django.urls import path, re_path
from geraft_django import opened, store
from geraft_django.storage import GeraftStorage, send, serve
from geraft_django.test import GeraftTestMixin

import geraft.db
from geraft.db.link import DatabaseLink
from geraft.db.uploads import CHUNK_BYTES
from geraft.testing.cluster import free_addresses

pytestmark = pytest.mark.slow  # the first test starts a node

DIGITS = b"0123456789"


def upload(request: HttpRequest) -> HttpResponse:
    return HttpResponse(default_storage.save(None, request.FILES["file"]))


urlpatterns = [path("media/<path:name>", send), path("open/<path:name>", serve), path("upload", upload)]


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    given = {"DIRECTORY": tmp_path_factory.mktemp("site") / "n1", "MEMBERS": {"n1": free_addresses(1)[0]}}
    with override_settings(GERAFT=given, ROOT_URLCONF=__name__, MEDIA_URL="/media/"):
        yield


@pytest.fixture
def storage(node: None) -> Iterator[Any]:
    """The default storage, on a new database."""
    options = {"database": os.urandom(4).hex(), "bytes_max": "2 MB"}
    with override_settings(
        STORAGES={"default": {"BACKEND": "geraft_django.storage.GeraftStorage", "OPTIONS": options}}
    ):
        yield storages["default"]


def content_of(storage: Any, name: str) -> bytes:
    with storage.open(name) as file:
        return bytes(file.read())


def test_files_are_saved_listed_and_deleted(storage: Any) -> None:
    assert storage.save("a/é b.txt", ContentFile("é")) == "a/é b.txt"
    other = storage.save("a/é b.txt", io.BytesIO(DIGITS))
    assert re.fullmatch(r"a/é b_\w{7}\.txt", other)
    assert (storage.listdir(""), storage.listdir("a")) == ((["a"], []), ([], ["é b.txt", other[2:]]))
    assert (storage.size("a/é b.txt"), storage.open(other).size, content_of(storage, other)) == (2, 10, DIGITS)
    for _ in range(2):
        storage.delete(other)
    assert (storage.exists(other), storage.exists("a")) == (False, True)
    for method in (storage.open, storage.size, storage.get_created_time):
        with pytest.raises(FileNotFoundError):
            method(other)
    with pytest.raises(NotImplementedError):
        storage.path("a")
    with pytest.raises(ValueError, match="relative path"):
        storage.delete("")


def test_options_are_used_and_deconstructed(storage: Any) -> None:
    options = {"database": storage.database, "base_url": "/files", "allow_overwrite": True}
    other = GeraftStorage(**options)
    assert other.deconstruct() == ("geraft_django.storage.GeraftStorage", (), options)
    assert (storage.url("a/é ?.txt"), other.url("a")) == ("/media/a/%C3%A9%20%3F.txt", "/files/a")
    assert [other.save("a", ContentFile(text)) for text in ("old", "new")] == ["a", "a"]
    assert content_of(storage, "a") == b"new"
    assert len(other.save("a-long-name.txt", ContentFile(""), max_length=14)) == 14


@pytest.mark.parametrize("max_length", [None, 100, 300])
@pytest.mark.parametrize("root", ["report" * 20, "report" * 60, "報告" * 60], ids=["long", "very long", "wide"])
def test_overwriting_storage_replaces_a_file_with_a_long_name(storage: Any, root: str, max_length: int | None) -> None:
    overwriting = GeraftStorage(storage.database, allow_overwrite=True)
    (name,) = {overwriting.save(f"{root}.pdf", ContentFile(text), max_length) for text in ("old", "new")}
    assert (storage.listdir(""), content_of(storage, name)) == (([], [name]), b"new")
    assert len(name) <= (max_length or 255) and name.endswith(".pdf")


def test_stream_gets_another_name_if_its_name_is_taken_during_the_upload(storage: Any) -> None:
    class Stream(io.RawIOBase):
        def read(self, size: int = -1) -> bytes:
            return b"" if storage.exists("a.png") else storage.save("a.png", ContentFile("fast")) and b"slow"

    name = storage.save("a.png", Stream())
    assert (content_of(storage, "a.png"), content_of(storage, name)) == (b"fast", b"slow")


def test_times_follow_use_tz(storage: Any) -> None:
    storage.write("a", ContentFile(""), mtime=1e9)
    for use_tz, zone in ((True, UTC), (False, None)):
        with override_settings(USE_TZ=use_tz):
            times = {storage.get_modified_time("a"), storage.get_created_time("a"), storage.get_accessed_time("a")}
            assert times == {datetime.fromtimestamp(1e9, zone)}


@pytest.mark.parametrize("name", ["../x", "/etc/x", "a\0b", "a\udcffb"], ids=range(4))
def test_name_that_escapes_is_suspicious(storage: Any, name: str) -> None:
    methods = [storage.open, storage.exists, storage.delete, storage.listdir, storage.size, storage.get_modified_time]
    for method in [*methods, lambda name: storage.save(name, ContentFile("x"))]:
        with pytest.raises(SuspiciousFileOperation):
            method(name)


@pytest.mark.parametrize("exists", [False, True])
def test_modes_behave_as_on_a_file_system(storage: Any, tmp_path: Path, exists: bool) -> None:
    def outcome(one: Any, mode: str) -> Any:
        if exists:
            one.save(mode, ContentFile(b"old\r\ntext"))
        try:
            with one.open(mode, mode) as file:
                seen = file.read(4) if file.readable() else None
                if file.writable():
                    file.write(b"new" if "b" in mode else "néw")
            return seen, content_of(one, mode)
        except OSError as error:
            return type(error)

    modes = ["r", "rb", "r+b", "w", "wb", "w+", "a", "ab", "a+b", "x"]
    assert [outcome(storage, mode) for mode in modes] == [outcome(FileSystemStorage(tmp_path), mode) for mode in modes]


def test_closed_file_is_opened_again(storage: Any) -> None:
    file = storage.open("a", "w")
    file.write("text")
    file.close()
    file.close()
    assert (file.open("rb").read(), file.open().read()) == (b"text", b"text")
    file.close()
    assert file.open("r").read() == "text"


def test_written_file_is_discarded_after_an_exception(storage: Any) -> None:
    storage.save("a", ContentFile("old"))
    with pytest.raises(KeyError), storage.open("a", "w") as file:
        file.write("half")
        file.flush()
        raise KeyError
    assert content_of(storage, "a") == b"old"


def file_of_a_model(storage: Any) -> Any:
    return FieldFile(None, FileField(storage=storage), "a")


@pytest.mark.parametrize("wrapper", ["none", "model", "text"])
def test_file_that_is_closed_during_an_exception_is_stored(storage: Any, wrapper: str) -> None:
    openers = {
        "none": lambda: storage.open("a", "w"),
        "model": lambda: file_of_a_model(storage).open("w"),
        "text": lambda: io.TextIOWrapper(storage.open("a", "wb")),
    }
    storage.save("a", ContentFile(""))
    with pytest.raises(KeyError), closing(openers[wrapper]()) as file:
        file.write("new")
        raise KeyError
    assert content_of(storage, "a") == b"new"


@pytest.mark.parametrize("is_of_model", [False, True])
def test_end_of_the_block_decides_on_a_file_that_a_wrapper_has_closed(storage: Any, is_of_model: bool) -> None:
    def opened() -> Any:
        return file_of_a_model(storage).open("wb") if is_of_model else storage.open("a", "wb")

    storage.save("a", ContentFile("old"))
    with pytest.raises(KeyError), opened() as file, io.TextIOWrapper(file) as text:
        text.write("half")
        raise KeyError
    assert content_of(storage, "a") == b"old"
    with opened() as file, pytest.raises(KeyError), io.TextIOWrapper(file) as text:
        text.write("new")
        raise KeyError
    assert content_of(storage, "a") == b"new"


def test_exception_in_the_block_of_a_model_keeps_the_old_content(
    storage: Any, caplog: pytest.LogCaptureFixture
) -> None:
    storage.save("a", ContentFile("old"))
    try:
        with file_of_a_model(storage).open("w") as file:
            file.write("half")
            raise KeyError
    except KeyError:
        assert content_of(storage, "a") == b"old"
        with file.open("w"):
            file.write("of the handler")
    with pytest.raises(KeyError), file.open("r"):
        raise KeyError
    assert content_of(storage, "a") == b"of the handler"
    assert caplog.messages.count("the file 'a' keeps its old content: KeyError ended its block") == 1


def test_block_of_a_model_stores_a_new_file_as_on_a_file_system(storage: Any, tmp_path: Path) -> None:
    for one in (storage, FileSystemStorage(tmp_path)):
        with pytest.raises(KeyError), file_of_a_model(one).open("w") as file:
            file.write("half")
            raise KeyError
        assert (file.closed, content_of(one, "a")) == (True, b"half")


@pytest.mark.parametrize(
    ("end", "content"),
    [(StopIteration(), b"new"), (GeneratorExit(), b"new"), (SystemExit(0), b"new"), (SystemExit(1), b"old")],
)
def test_file_of_a_model_is_stored_at_a_normal_end(storage: Any, end: BaseException, content: bytes) -> None:
    storage.save("a", ContentFile("old"))
    with pytest.raises(type(end)), file_of_a_model(storage).open("w") as file:
        file.write("new")
        raise end
    assert content_of(storage, "a") == content


@pytest.mark.parametrize(("mode", "old"), [("w", ""), ("a", "old"), ("r+", "")])
def test_file_that_is_never_closed_is_stored(storage: Any, mode: str, old: str) -> None:
    storage.save("a", ContentFile(old))
    with pytest.warns(RuntimeWarning, match="'a' was never closed"):
        storage.open("a", mode).write("new")
    assert content_of(storage, "a").decode() == f"{old}new"


@pytest.mark.filterwarnings("ignore:.*never closed")
@pytest.mark.parametrize("is_of_model", [False, True])
@pytest.mark.parametrize("mode", ["wb", "r+b"])
def test_content_is_overwritten_only_in_the_block_of_the_file(storage: Any, mode: str, is_of_model: bool) -> None:
    def opened() -> Any:
        return file_of_a_model(storage).open(mode) if is_of_model else storage.open("a", mode)

    storage.save("a", ContentFile("old"))
    methods = [methodcaller("write", b"new"), *map(methodcaller, ("truncate", "fileno", "flush", "close"))]
    for use in [*methods, io.TextIOWrapper, partial(gzip.open, mode="wb")]:
        with pytest.raises(FileExistsError, match="own `with` block"):
            use(opened())
        assert content_of(storage, "a") == b"old"
    with opened() as file, gzip.open(file, "wb") as packed:
        packed.write(b"new")
    assert gzip.decompress(content_of(storage, "a")) == b"new"


def test_append_truncates_only_in_its_block(storage: Any) -> None:
    storage.save("a", ContentFile("old"))
    with pytest.raises(FileExistsError):
        storage.open("a", "a").truncate(0)
    assert content_of(storage, "a") == b"old"
    with storage.open("a", "a") as file:
        file.truncate(1)
    assert content_of(storage, "a") == b"o"


def test_file_of_a_model_is_opened_within_its_block_or_twice(storage: Any) -> None:
    storage.save("a", ContentFile("old"))
    with file_of_a_model(storage) as file:
        file.open("w").write("new")
    assert content_of(storage, "a") == b"new"
    with file.open("w").open("w"):
        file.write("newer")
    assert content_of(storage, "a") == b"newer"


def test_local_file_can_be_replaced_as_in_the_base_class(storage: Any) -> None:
    with storage.open(storage.save("a", ContentFile("old"))) as file:
        file.file = io.BytesIO(b"other")
        assert file.read() == b"other"


@pytest.mark.filterwarnings("ignore:.*never closed")
def test_file_that_its_wrapper_leaves_open_is_stored_at_the_end_of_the_request(storage: Any) -> None:
    uploads = storage.uploads
    with gzip.open(storage.open("a.gz", "wb"), "wt") as file:
        file.write("new")
    del file
    request_finished.send(None)
    assert uploads.exists("a.gz") and gzip.decompress(content_of(storage, "a.gz")) == b"new"


@pytest.mark.filterwarnings("ignore:.*never closed")
@pytest.mark.parametrize(("exists", "is_deleted"), [(False, False), (True, False), (True, True)])
def test_file_that_is_stored_late_undoes_no_newer_change(storage: Any, exists: bool, is_deleted: bool) -> None:
    if exists:
        storage.save("a", ContentFile(""))
    abandoned = storage.open("a", "w")
    abandoned.write("half")
    storage.delete("a") if is_deleted else storage.write("a", ContentFile("new"), overwrite=True)
    del abandoned
    assert not storage.exists("a") if is_deleted else content_of(storage, "a") == b"new"


UNCLOSED = """
import os, sys, django
from django.conf import settings
settings.configure(INSTALLED_APPS=["geraft_django"], GERAFT={"TIMEOUT_SECONDS": 60})
django.setup()
from geraft_django.storage import GeraftStorage
storage = GeraftStorage()
print(*[storage.open(name, "r").read() for name in storage.listdir("")[1]])
unclosed, in_block = storage.open("unclosed", "a"), storage.open("in block", "w").__enter__()
if os.fork() == 0:
    sys.exit()
os.wait()
unclosed.write("whole"), in_block.write("half")
"""


@pytest.mark.slow
def test_exit_stores_an_unclosed_file_unless_its_block_is_unfinished(tmp_path: Path) -> None:
    variables = os.environ | {"GERAFT_DIRECTORY": str(tmp_path / "n1"), "GERAFT_LISTEN": free_addresses(1)[0]}
    command = [sys.executable, "-c", UNCLOSED]
    assert [subprocess.check_output(command, env=variables, timeout=120) for _ in range(2)] == [b"\n", b"whole\n"]


@pytest.mark.parametrize("is_of_model", [False, True])
@pytest.mark.parametrize("mode", ["w", "w+", "a", "r+", "x"])
def test_each_flush_stores_the_file(storage: Any, mode: str, is_of_model: bool) -> None:
    if mode == "r+":
        storage.save("a", ContentFile(""))
    file = file_of_a_model(storage).open(mode) if is_of_model else storage.open("a", mode)
    for text, stored in ("1", b"1"), ("2", b"12"):
        file.write(text)
        file.flush()
        assert content_of(storage, "a") == stored
    storage.write("a", ContentFile("later"), overwrite=True)
    file.close()
    assert content_of(storage, "a") == b"later"


@pytest.mark.parametrize(
    ("mode", "exists", "error"),
    [
        ("a", True, geraft.db.TransactionAborted),
        ("r+", True, geraft.db.TransactionAborted),
        ("a", False, FileExistsError),
        ("x", False, FileExistsError),
    ],
)
def test_later_of_two_writers_is_refused(storage: Any, mode: str, exists: bool, error: type[Exception]) -> None:
    if exists:
        storage.save("a", ContentFile(""))
    with pytest.raises(error), storage.open("a", mode) as slow:
        with storage.open("a", mode) as quick:
            quick.write("ann")
        slow.write("bob")
    assert content_of(storage, "a") == b"ann"


def test_append_does_not_bring_a_deleted_file_back(storage: Any) -> None:
    storage.save("a", ContentFile("old"))
    with pytest.raises(geraft.db.TransactionAborted), storage.open("a", "a") as file:
        storage.delete("a")
        file.write("new")
    assert not storage.exists("a")


def test_writer_that_keeps_no_content_replaces_any_file(storage: Any) -> None:
    with storage.open("a", "w") as file:
        storage.save("a", ContentFile("other"))
        with pytest.raises(FileExistsError):
            storage.open("a", "x")
        file.write("new")
    assert content_of(storage, "a") == b"new"


def test_download_is_resumed_behind_the_gzip_middleware(storage: Any) -> None:
    storage.save("a.txt", ContentFile(DIGITS))
    with override_settings(MIDDLEWARE=["django.middleware.gzip.GZipMiddleware"]):
        client = Client(headers={"accept-encoding": "gzip"})
        whole = client.get("/media/a.txt")
        rest = client.get("/media/a.txt", headers={"range": "bytes=7-", "if-range": whole["ETag"]})
    assert (whole.getvalue(), rest.status_code, rest["Content-Length"], rest.getvalue()) == (DIGITS, 206, "3", b"789")


def test_export_reads_the_default_storage_of_a_running_site(storage: Any, tmp_path: Path) -> None:
    store()  # the site opens its node at the first use, and the export never creates a node
    target, output = tmp_path / "out", io.StringIO()
    for arguments, message in [([], "no file was ever"), (["../a"], "relative path"), (["--at", ""], "not a time")]:
        with pytest.raises(CommandError, match=message):
            call_command("geraft_export_media", target, *arguments)
    assert not target.exists()
    storage.save("a", ContentFile(DIGITS))
    with pytest.raises(CommandError, match="lacks 1 of the files"):
        call_command("geraft_export_media", target, "\x1b", "a", stdout=output, stderr=output)
    assert output.getvalue().splitlines() == [
        "'\\x1b': there is no uploaded file of this name",
        f"{target} has 1 of the uploaded files",
    ]
    assert (target / "a").read_bytes() == content_of(storage, "a")


def test_deleted_file_is_exported_from_the_log_and_imported(storage: Any, tmp_path: Path) -> None:
    storage.write("a/b", ContentFile(DIGITS), mtime=1e9)
    time.sleep(0.1)  # the cluster's clock may differ a little from that of the system
    before = datetime.now(UTC)
    time.sleep(0.1)  # for the same reason
    storage.delete("a/b")
    call_command("geraft_export_media", tmp_path, "a/b", at=before)
    call_command("geraft_import_media", tmp_path)
    assert (content_of(storage, "a/b"), storage.get_modified_time("a/b").timestamp()) == (DIGITS, 1e9)


def test_large_upload_gets_413_before_any_write(storage: Any) -> None:
    assert Client().post("/upload", {"file": File(io.BytesIO(bytes(2_000_001)), "a")}).status_code == 413
    assert DatabaseLink.of(store(), storage.database).seen_version == 0


def test_cluster_error_gets_503_even_after_some_chunks(storage: Any) -> None:
    acquire, calls = DatabaseLink.acquire, []

    def fail_after_one(*arguments: Any) -> Any:
        calls.append(arguments)
        if len(calls) > 1:
            raise geraft.db.Unavailable("no leader")
        return acquire(*arguments)

    with patch.object(DatabaseLink, "acquire", fail_after_one):
        assert Client().post("/upload", {"file": File(io.BytesIO(bytes(CHUNK_BYTES + 1)), "a")}).status_code == 503
    with patch.object(DatabaseLink, "ask_for_version", side_effect=geraft.db.Unavailable("no leader")):
        assert Client().get("/media/a").status_code == 503


def test_view_answers_ranges_and_conditions(storage: Any) -> None:
    def get(**headers: str) -> tuple[int, str | None, bytes]:
        response = Client().get("/media/a.svg", headers=headers)
        body = response.getvalue()
        assert int(response.get("Content-Length", 0)) == len(body)
        return response.status_code, response.get("Content-Range"), body

    storage.save("a.svg", ContentFile(DIGITS))
    head = Client().head("/media/a.svg")
    tag, whole = head["ETag"], (200, None, DIGITS)
    assert dict(head.headers) == {
        "Content-Type": "image/svg+xml",
        "Content-Length": "10",
        "Content-Security-Policy": "sandbox",
        "X-Content-Type-Options": "nosniff",
        "Accept-Ranges": "bytes",
        "Content-Encoding": "identity",
        "ETag": tag,
    }
    expected = {
        "2-4": (206, "bytes 2-4/10", b"234"),
        "0-0": (206, "bytes 0-0/10", b"0"),
        "8-": (206, "bytes 8-9/10", b"89"),
        "8-99999999999999999999": (206, "bytes 8-9/10", b"89"),
        "-3": (206, "bytes 7-9/10", b"789"),
        "-30": (206, "bytes 0-9/10", DIGITS),
        "10-": (416, "bytes */10", b""),
        "4-2": (416, "bytes */10", b""),
        **dict.fromkeys(["0-1,4-5", "-", "x", "9" * 5000 + "-"], whole),
    }
    assert {asked: get(range=f"bytes={asked}") for asked in expected} == expected
    assert [get(range="bytes=2-4", if_range=one) for one in (tag, '"old"')] == [expected["2-4"], whole]
    assert [get(if_none_match=one) for one in (tag, '"old"')] == [(304, None, b""), whole]
    assert get(if_match='"old"') == (412, None, b"")
    assert [Client().get(f"/media/{name}").status_code for name in ("b", "../a.svg", "%00", ".")] == [404] * 4
    assert Client().post("/media/a.svg").status_code == 405


def test_view_streams_chunk_by_chunk_under_asgi(storage: Any) -> None:
    async def sizes() -> list[int]:
        response = await AsyncClient().get("/media/a")
        return [len(part) async for part in response]

    storage.save("a", ContentFile(bytes(2 * CHUNK_BYTES + 1)))
    with warnings.catch_warnings():
        warnings.filterwarnings("error", "StreamingHttpResponse")  # Django warns when it buffers the whole body
        assert asyncio.run(sizes()) == [CHUNK_BYTES, CHUNK_BYTES, 1]


def test_view_begins_no_transaction_of_the_models(storage: Any) -> None:
    storage.save("public/a", ContentFile(DIGITS))
    atomic = {**connections.settings["default"], "ATOMIC_REQUESTS": True}  # the dummy backend refuses any transaction
    with patch.dict(connections.settings, default=atomic, other=atomic):
        assert [Client().get(f"/{view}/public/a").getvalue() for view in ("media", "open")] == [DIGITS] * 2


def test_shell_that_sets_the_test_environment_up_stores_its_files_in_the_cluster(storage: Any) -> None:
    setup_test_environment()
    try:
        with patch.dict(sys.modules):
            for runner in ("pytest", "django.test.runner"):
                sys.modules.pop(runner, None)
            storage.save("of the shell", ContentFile(""))
    finally:
        teardown_test_environment()
    assert storage.listdir("") == ([], ["of the shell"])


def test_tests_of_a_site_do_not_reach_the_cluster(storage: Any) -> None:
    with patch.object(mail, "outbox", [], create=True):  # the mail backend for memory sets it outside of tests too
        storage.save("real", ContentFile(""))
    with patch.object(opened, "_opened", None):
        setup_test_environment()
        try:
            storage.save("of the runner", ContentFile(DIGITS))
            assert (storage.listdir(""), content_of(storage, "of the runner")) == (([], ["of the runner"]), DIGITS)
        finally:
            teardown_test_environment()
        for _ in range(2):
            with GeraftTestMixin.cluster_in_memory():
                storage.save("of the mixin", ContentFile(""))
                assert storage.listdir("") == ([], ["of the mixin"])
    with closing(geraft.db.connect(store(), storage.database)) as connection:
        assert connection.execute("SELECT name FROM files").fetchall() == [("real",)]


def test_import_may_be_repeated_and_reports_what_it_leaves_out(storage: Any, tmp_path: Path) -> None:
    first = {"a/same": "same", "empty": "", "longer": "12", "other": "12", "shorter": "12"}
    second = {"a/same": "same", "new": "new", "longer": "123", "other": "13", "shorter": "1"}
    for machine, files in {"first": first, "second": second}.items():
        for name, text in files.items():
            (file := tmp_path / machine / name).parent.mkdir(parents=True, exist_ok=True)
            file.write_text(text)
            os.utime(file, (1e9, 1e9))
    (tmp_path / "second" / "link").symlink_to(tmp_path / "first" / "empty")
    (tmp_path / "second" / "linked").symlink_to(tmp_path / "first")
    os.mkfifo(tmp_path / "second" / "pipe")
    with override_settings(MEDIA_ROOT=tmp_path / "first"):
        call_command("geraft_import_media")
        call_command("geraft_import_media")
    with override_settings(MEDIA_ROOT=tmp_path / "second"), pytest.raises(CommandError) as raised:
        call_command("geraft_import_media")
    assert re.findall(r"second/(.*)': ", str(raised.value)) == ["link", "linked", "longer", "other", "pipe", "shorter"]
    assert storage.listdir("") == (["a"], ["empty", "longer", "new", "other", "shorter"])
    assert {name: content_of(storage, name).decode() for name in second | first} == second | first
    assert storage.get_modified_time("new").timestamp() == 1e9


def test_import_needs_a_media_root(storage: Any) -> None:
    with pytest.raises(CommandError, match="MEDIA_ROOT must be a directory"):
        call_command("geraft_import_media")


def test_settings_and_urls_of_the_manual_serve_a_file(node: None) -> None:
    page = (Path(__file__).resolve().parents[3] / "docs" / "sites/uploads.md").read_text()
    given: dict[str, Any] = {}
    for code in re.findall(r"```python\n(# \w+\.py\n.*?)```", page, re.DOTALL):
        exec(code, {}, given)
    urls = type("Urls", (), {"urlpatterns": given["urlpatterns"][1:]})
    with override_settings(STORAGES=given["STORAGES"], MEDIA_URL=given["MEDIA_URL"], ROOT_URLCONF=urls):
        name = storages["default"].save("public/manual.txt", ContentFile("text"))
        assert Client().get(storages["default"].url(name)).getvalue() == b"text"


@pytest.mark.parametrize("page", ["README.md", "docs/sites/move-in.md", "docs/sites/uploads.md"])
def test_urls_of_the_manual_serve_only_the_public_folder(storage: Any, page: str) -> None:
    text = (Path(__file__).resolve().parents[3] / page).read_text()
    given: dict[str, Any] = {"urlpatterns": []}
    exec(re.findall(r"```python\n(# urls\.py\n.*?)```", text, re.DOTALL)[0], given)
    for name in "public/a..b", "publications/a", "secret":
        storage.save(name, ContentFile("text"))
    with override_settings(ROOT_URLCONF=type("Urls", (), {"urlpatterns": given["urlpatterns"][-1:]})):
        assert Client().get("/media/public/a..b").getvalue() == b"text"
        for name in "secret", "publications/a", "public/../secret", "public/%2e%2e%2fsecret", "public/..%5csecret":
            assert Client().get(f"/media/{name}").status_code == 404, name


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, ["public/a", "public/b/a"]),
        ({"folders": ["/logos/", "public/b"]}, ["public/b/a", "logos/a"]),
        ({"folders": []}, []),
    ],
)
def test_view_serves_only_its_folders(
    storage: Any, caplog: pytest.LogCaptureFixture, options: dict[str, Any], expected: list[str]
) -> None:
    def is_served(name: str) -> bool:
        try:
            return bool(serve(RequestFactory().get("/"), name, **options).getvalue() == DIGITS)
        except Http404:
            return False

    names = ["public/a", "public/b/a", "logos/a", "public-not/a", "private/public/a", "Public/a", "public\\a", "a"]
    for name in names:
        storage.write(name, ContentFile(DIGITS))
    tricks = ["public/../a", "public/b/../../a", "public/..\\a", "a/../public/a", "/public/a", "public", "public/"]
    assert list(filter(is_served, names + tricks)) == expected
    assert "'public-not/a' is not in the public folders" in caplog.text


@pytest.mark.parametrize("folders", ["public", [""], ["/"], ["."]])
def test_view_refuses_folders_that_are_no_list_of_folders(folders: Any) -> None:
    with pytest.raises(ImproperlyConfigured, match="a list of folders"):
        serve(RequestFactory().get("/"), "p/a", folders=folders)


def test_dot_in_a_url_does_not_pass_for_a_folder(storage: Any) -> None:
    storage.save("img/secret", ContentFile("text"))
    patterns = [re_path(r"^media/(?P<name>[^/]+/img/.+)", send), path("own", send, {"name": "./img/secret"})]
    with override_settings(ROOT_URLCONF=type("Urls", (), {"urlpatterns": patterns})):
        found = [Client().get(url).status_code for url in ("/media/./img/secret", "/media/%2e/img/secret", "/own")]
    assert found == [404, 404, 200]


def test_path_needs_its_option_and_stands_for_the_name(storage: Any, tmp_path: Path) -> None:
    name = storage.save("logos/a.png", ContentFile(DIGITS))
    with pytest.raises(NotImplementedError, match="copies_directory"):
        storage.path(name)
    storage = GeraftStorage(storage.database, copies_directory=tmp_path)
    copy = storage.path(name)
    assert (Path(copy).read_bytes(), content_of(storage, copy), storage.size(copy)) == (DIGITS, DIGITS, 10)
    assert (storage.exists(copy), storage.path(copy)) == (True, copy)
    for outside in "../a", tmp_path / name, f"{copy}/../../../a":
        with pytest.raises(SuspiciousFileOperation):
            storage.path(outside)
    storage.delete(copy)
    assert (storage.exists(name), storage.exists(storage.path(name))) == (False, False)


def test_files_are_read_with_the_consistency_lease_of_the_site(storage: Any) -> None:
    name = storage.save("a.txt", ContentFile(DIGITS))
    spy = patch.object(DatabaseLink, "ask_for_version", autospec=True, side_effect=DatabaseLink.ask_for_version)
    with patch.object(opened, "store", return_value=store().with_options(consistency="lease")), spy as ask:
        assert content_of(storage, name) == DIGITS
    assert {call.args[1] for call in ask.call_args_list} == {"lease"}


@pytest.mark.parametrize("max_length", [None, 100, 90])
def test_long_names_are_shortened_and_exported(storage: Any, tmp_path: Path, max_length: int | None) -> None:
    wanted = ["写" * 86 + ".jpg", "x" * 251 + ".jpg", "😀" * 64 + "/a.jpg"] * 2
    names = {storage.save(name, ContentFile(DIGITS), max_length) for name in wanted}
    call_command("geraft_export_media", tmp_path)
    assert [(tmp_path / name).read_bytes() for name in names] == [DIGITS] * 6
    assert all(name.endswith(".jpg") and len(name) <= (max_length or 255) for name in names)


def test_file_and_directory_share_no_name(storage: Any) -> None:
    storage.save("a/b", ContentFile(DIGITS))
    assert storage.save("a", ContentFile(DIGITS)).startswith("a_")
    with pytest.raises(FileExistsError):
        storage.save("a/b/c", ContentFile(DIGITS))
    with pytest.raises(FileExistsError):
        GeraftStorage(storage.database, allow_overwrite=True).save("a", ContentFile(DIGITS))


def test_export_prints_the_substitute_for_a_long_name_of_an_earlier_release(storage: Any, tmp_path: Path) -> None:
    storage.save("a", ContentFile(DIGITS))
    with closing(geraft.db.connect(store(), storage.database, isolation_level=None)) as connection:
        connection.execute("UPDATE files SET name = ?", ["x" * 256])
    call_command("geraft_export_media", tmp_path, stderr=(output := io.StringIO()))
    (file,) = tmp_path.iterdir()
    assert re.fullmatch(f"'x{{256}}': .* exported as '{file.name}'\n", output.getvalue())
