"""GeraftStorage, which keeps uploaded files in the cluster, and the views that serve them (docs/sites/uploads.md).

STORAGES = {"default": {"BACKEND": "geraft_django.storage.GeraftStorage"}, "staticfiles": ...}
urlpatterns = [..., path("media/<path:name>", geraft_django.storage.serve)]
"""

import io
import logging
import os
import re
import sys
import weakref
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

from asgiref.sync import sync_to_async
from django import db, http
from django.conf import settings
from django.core import exceptions, files
from django.core.files.storage import FileSystemStorage, Storage, storages
from django.core.signals import request_finished
from django.db.models.fields.files import FieldFile
from django.utils import cache, deconstruct
from django.views.decorators.http import require_safe

from geraft.db.upload_copies import COPIES_BYTES_MAX, UploadCopies
from geraft.db.upload_drafts import UploadDraft, store_dropped
from geraft.db.upload_names import fits, shortened
from geraft.db.uploads import BYTES_MAX, CHUNK_BYTES, Upload, Uploads, clean_name, uploads_of_site
from geraft_django import late, opened

logger = logging.getLogger("geraft.uploads")


@deconstruct.deconstructible
@dataclass(eq=False)
class GeraftStorage(Storage):  # type: ignore[misc]
    """A storage for files in the site's cluster. While the site's tests run, it keeps them in memory instead.

        STORAGES = {"default": {"BACKEND": "geraft_django.storage.GeraftStorage"}, "staticfiles": ...}

    The class has the methods of Django's storages.

    Its arguments are the keys of the storage's OPTIONS:

    - bytes_max: The size limit of a file, in bytes or as a string such as `"20 MiB"`. A larger one raises
      CommandTooLarge.
    - database: The name of the database in the cluster. Storages with the same name have the same files, so sites that
      share a cluster need different names.
    - base_url: The URL at which the view `serve` is installed. Default: MEDIA_URL.
    - allow_overwrite: With True, a new file replaces a file of the same name. By default, the new file gets another
      name.
    - copies_directory: A local directory, such as "/var/tmp", for the read-only copies that path() returns. Without it,
      path() raises NotImplementedError.
    - copies_bytes_max: The total size above which the least recently used copies are removed.

    `save` raises SuspiciousFileOperation for a name with a NUL, a surrogate, or more than 1,024 characters. It raises
    FileExistsError if the name uses a file as a directory, or with allow_overwrite if a directory has that name. A
    directory exists only while it has files.

    Unlike rows, the files of a test are not rolled back. GeraftTestMixin begins each test class without files.
    """

    database: str = "uploads"
    base_url: str | None = None
    bytes_max: int | str = BYTES_MAX
    allow_overwrite: bool = False
    copies_directory: str | os.PathLike[str] | None = None
    copies_bytes_max: int | str = COPIES_BYTES_MAX

    @property
    def uploads(self) -> Uploads:
        """The files of this storage. Opens the site's store at the first use."""
        store_dropped()
        return uploads_of_site(opened.store(late.Structures), self.database, self.bytes_max)

    def path(self, name: str) -> str:
        """Return the path of a read-only local copy of the current content. Writes to it are never replicated.

        The path of a missing file can be neither read nor created. Without the option copies_directory, the method
        raises NotImplementedError, by which packages detect a remote storage.

        Each copy counts as at least 64 KiB. Copies that were requested in the last minute are never removed, so they
        can exceed copies_bytes_max. If the disk is almost full, the method raises OSError instead of adding a copy.
        Methods such as `exists`, `open` and `delete` accept the result in place of the name.

        The copy of a deleted upload stays until its space is needed. To remove all copies, stop the site, run
        `chmod -R u+w` on the folder `geraft-DATABASE-UID`, and delete it.
        """
        if (copies := self._copies()) is None:
            raise NotImplementedError(
                "an upload in the cluster has no local path. To get the path of a read-only copy, set"
                ' "copies_directory": "/var/tmp" in the OPTIONS of the storage'
            )
        return copies.path(self.uploads, self._name_of(name))

    def _copies(self) -> UploadCopies | None:
        """Return the local copies, if the storage has any. Raises ConfigError for invalid options."""
        if self.copies_directory is None:
            return None
        sources = [one[1] if isinstance(one, list | tuple) else one for one in settings.STATICFILES_DIRS]
        served = [settings.MEDIA_ROOT, settings.STATIC_ROOT, *sources]
        return UploadCopies(self.copies_directory, self.database, self.copies_bytes_max, served)

    def _name_of(self, name: str) -> str:
        """Return the normal form of a name. As in FileSystemStorage, a result of `path` may stand for the name."""
        if self.copies_directory and os.path.isabs(name) and (copies := self._copies()):
            name = copies.name_of(name)
        return _cleaned(name)

    def _open(self, name: str, mode: str = "rb") -> files.File:
        return StoredFile(self, self._name_of(name), mode).open()

    def _save(self, name: str, content: files.File) -> str:
        return self.write(name, content, overwrite=self.allow_overwrite, rename=self.get_available_name)

    def write(self, name: str, content: files.File, **options: Any) -> str:
        """Store the content within the size limit, and return its name. The options are those of Uploads.save."""
        with suppress(AttributeError, OSError):  # the size of a stream is not known
            self.uploads.check_size(content.size or 0)
        parts = (part.encode() if isinstance(part, str) else part for part in content.chunks(CHUNK_BYTES))
        return self.uploads.save(_cleaned(name), parts, **options)

    def get_available_name(self, name: str, max_length: int | None = None) -> Any:
        """Return a name for a new file, as Django's storages do.

        Also shortens a name that has too many bytes for a file system, because max_length only counts characters.
        """
        name = str(name).replace("\\", "/")
        if not fits(name) and not (self.allow_overwrite and self.exists(name)):
            name = shortened(name)
        return super().get_available_name(name, max_length)

    def get_alternative_name(self, file_root: str, file_ext: str) -> str:
        """Return the name with a random suffix. With allow_overwrite it gets none, so a name that was cut to max_length
        is the same at each upload."""
        # Before 5.1, Django asks for alternatives until the name is unused, whatever is_name_available returns.
        if self.allow_overwrite and hasattr(Storage, "is_name_available"):
            return shortened(file_root + file_ext)
        return shortened(super().get_alternative_name(file_root, file_ext))

    def is_name_available(self, name: str, max_length: int | None = None) -> bool:
        return not (max_length and len(name) > max_length) and (self.allow_overwrite or not self.exists(name))

    def delete(self, name: str) -> None:
        self.uploads.delete(self._name_of(name))

    def exists(self, name: str) -> bool:
        return self.uploads.exists(self._name_of(name))

    def listdir(self, path: str) -> tuple[list[str], list[str]]:
        return self.uploads.listdir(_cleaned(path))

    def size(self, name: str) -> Any:
        return Upload(self.uploads, self._name_of(name)).size

    def url(self, name: str | None) -> Any:
        return FileSystemStorage(base_url=self.base_url).url(name)

    def get_modified_time(self, name: str) -> Any:
        """Return the time of the last save. It is also the time of creation and of access, as reads write nothing."""
        return FileSystemStorage()._datetime_from_timestamp(Upload(self.uploads, self._name_of(name)).modified)

    get_created_time = get_accessed_time = get_modified_time


class StoredFile(files.File):  # type: ignore[misc]
    """A file of a GeraftStorage. In a mode that writes, it works on a temporary copy, which is stored as a whole.

    In a `with` block, the end of the block stores the copy, and an exception discards it. Existing content is
    overwritten only in such a block: outside it, any use of that file in the modes "w" and "r+" raises FileExistsError.

    A new or empty file, and an append, need no block. Then `flush` and `close` store the copy. If such a file is never
    closed, it causes a RuntimeWarning, and is stored at the process's next use of a storage, at the end of the request,
    or at the exit.

    Only the mode "w" replaces the changes of another writer. In the other modes, storing raises
    geraft.db.TransactionAborted if the file has changed since it was opened, and FileExistsError if another writer has
    created it.

    Storing also raises if the file is too large or has an invalid name.
    """

    def __init__(self, storage: GeraftStorage, name: str, mode: str) -> None:
        self._storage, self.name, self.mode = storage, name, mode
        self._file: Any = None
        self._draft: UploadDraft | None = None
        self._is_in_block = False

    @property
    def file(self) -> Any:  # the methods of the base class pass their calls to it
        self._check_block()
        return self._file

    @file.setter
    def file(self, file: Any) -> None:
        self._file = file

    @property
    def closed(self) -> bool:
        return self._file is None or self._file.closed

    def _check_block(self) -> None:
        if self._draft is not None and self._draft.overwrites and not self._is_in_block:
            raise FileExistsError(
                f"{self.name!r} has content, which is overwritten only within the file's own `with` block, so that a"
                f" failure can't leave half a file: write `with storage.open(name, {self.mode!r}) as file:`, and create"
                " any wrapper inside that block"
            )

    def open(self, mode: str | None = None, **options: Any) -> files.File:
        """Open the file again if it is closed, and otherwise go to its start. Raises FileNotFoundError."""
        if not self.closed:
            self._file.seek(0)
            return self
        if self._draft is not None:  # close() has left it to the end of the block
            self._close(discard=False)
        self.mode = mode = mode or self.mode
        if set(mode) <= set("rbt"):
            reader = io.BufferedReader(Upload(self._storage.uploads, self.name), CHUNK_BYTES)
            self._file = reader if "b" in mode else io.TextIOWrapper(reader, **options)
            return self
        self._draft = draft = UploadDraft(self._storage.uploads, self.name, mode, **options)
        self._file, self._on_drop = draft.file, weakref.finalize(self, draft.drop)
        draft.is_in_block = partial(_is_in_block, weakref.ref(self))
        self._on_drop.atexit = False  # geraft stores the file before it stops the node
        return self

    # Unlike the base class's properties, methods keep this object alive, as in storage.open(name, "w").write(text).
    def write(self, data: Any) -> Any:
        return self.file.write(data)

    def writelines(self, lines: Any) -> None:
        self.file.writelines(lines)

    def truncate(self, size: int | None = None) -> Any:
        if self._draft is not None:
            self._draft.note_truncation()
        return self.file.truncate(size)

    def flush(self) -> None:
        """Store the content so far, except within the file's `with` block."""
        self.file.flush()
        if self._draft is not None and not self._is_in_block:
            self._draft.store()

    def close(self, *, discard: bool = False) -> None:
        """Store a written file, or raise. With `discard`, drop the written content instead.

        Within the file's `with` block, a wrapper may call this on its way out of an exception. So during an exception,
        the end of that block stores or discards the content.
        """
        if self._is_in_block and not discard and sys.exception() is not None:
            self._file.close()
            return
        if not discard:
            self._check_block()
        self._close(discard=discard)

    def _close(self, *, discard: bool) -> None:
        draft, self._draft = self._draft, None
        if draft is None:  # the file was only read, or is closed already
            self._file.close()
        else:
            self._on_drop.detach()
            draft.close(discard=discard)

    def __enter__(self) -> files.File:
        self._is_in_block = True
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._is_in_block = False
        self._close(discard=kind is not None)

    def _keep_old_content(self, error: BaseException) -> None:
        """Discard the written content if it would replace a file."""
        if self._draft is not None and "x" not in self.mode and self._storage.exists(self.name):
            self.close(discard=True)
            logger.warning("the file %r keeps its old content: %s ended its block", self.name, type(error).__name__)


def _is_in_block(reference: weakref.ref[StoredFile]) -> bool:
    return (file := reference()) is not None and file._is_in_block


def _set_block(field: FieldFile, *, is_in_block: bool) -> StoredFile | None:
    """Tell a model's file, and its StoredFile if it has one, whether its block is under way. Returns the latter."""
    field._is_in_block = is_in_block
    if not isinstance(file := getattr(field, "_file", None), StoredFile):
        return None
    file._is_in_block = is_in_block
    return file


def _open_field_file(self: FieldFile, *arguments: Any, **options: Any) -> Any:
    opened = _open_of_django(self, *arguments, **options)
    if getattr(self, "_is_in_block", False):
        _set_block(self, is_in_block=True)
    return opened


def _enter_field_file(self: FieldFile) -> Any:
    _set_block(self, is_in_block=True)
    return _enter_of_django(self)


def _exit_field_file(self: FieldFile, kind: object, error: BaseException | None, traceback: object) -> Any:
    """End the `with` block of a model's file. Django's method calls `close` without passing the exception on."""
    if (file := _set_block(self, is_in_block=False)) is not None:
        if error is not None and not _is_normal_end(error):
            file._keep_old_content(error)
        file._close(discard=False)
    return _exit_of_django(self, kind, error, traceback)


request_finished.connect(store_dropped)
_open_of_django, FieldFile.open = FieldFile.open, _open_field_file
_enter_of_django, FieldFile.__enter__ = FieldFile.__enter__, _enter_field_file
_exit_of_django, FieldFile.__exit__ = FieldFile.__exit__, _exit_field_file


def _is_normal_end(error: BaseException) -> bool:
    """Return whether the exception only marks the end of an iterator, a generator or a successful program."""
    if isinstance(error, SystemExit):
        return not error.code
    return isinstance(error, StopIteration | StopAsyncIteration | GeneratorExit)


@require_safe  # type: ignore[untyped-decorator]
def serve(
    request: http.HttpRequest, name: str, storage: str = "default", folders: Sequence[str] = ("public",)
) -> http.HttpResponseBase:
    """Give anybody the files in the public folders, with the response of `send`. Any other name becomes a 404.

        urlpatterns = [..., path("media/<path:name>", serve, {"folders": ["avatars", "shop/logos"]})]

    storage: the key of a GeraftStorage in STORAGES.
    folders: a list of the public folders. Their subfolders are public too.
    """
    if isinstance(folders, str) or "." in (public := [clean_name(one.strip("/")) for one in folders]):
        raise exceptions.ImproperlyConfigured(f'folders must be a list of folders, such as ["public"], not {folders!r}')
    if not clean_name(name, http.Http404).startswith(tuple(f"{folder}/" for folder in public)):
        logger.warning(
            '%r is not in the public folders %s: pass {"folders": [...]} to the view `serve`, or return'
            " geraft_django.storage.send() from a view that checks permissions",
            name,
            public,
        )
        raise http.Http404(f"{name!r} is not in a public folder")
    return send(request, name, storage)


@require_safe  # type: ignore[untyped-decorator]
def send(request: http.HttpRequest, name: str, storage: str = "default") -> http.HttpResponseBase:
    """Respond with a file of any folder, or with one range of it. Call this from a view that has checked permissions.

        return send(request, invoice.file.name)

    A missing file becomes a 404. So does a name with the component "..", so that it can't leave the folder with which
    it begins.

    storage: the key of a GeraftStorage in STORAGES.

    A URL with the component "." also becomes a 404. The response has an ETag, and browsers revalidate the file at each
    use unless you add a Cache-Control header. Each 512 KiB costs a round trip to the leader, except with the
    consistency "lease".
    """
    # In a URL, "." could pass for the name of a folder. Browsers never send it, but the site's own names may have it.
    if ".." in os.fspath(name).split("/") or "." in request.path.split("/"):
        raise http.Http404(f"the name {name!r} leaves its folder")
    try:
        file = Upload(storages[storage].uploads, clean_name(name, http.Http404))
    except FileNotFoundError as error:
        raise http.Http404(str(error)) from None
    response = http.StreamingHttpResponse(headers=file.headers())
    if (unchanged := cache.get_conditional_response(request, response["ETag"], response=response)) is not response:
        return unchanged
    span = range(file.size)
    asked = re.fullmatch(r"bytes=(?:(\d{1,20})-(\d{0,20})|(-[1-9]\d{0,19}))", request.headers.get("Range", ""))
    if asked and request.headers.get("If-Range") in (None, response["ETag"]):
        first, last, suffix = asked.groups()
        if not (span := span[int(first or suffix) : int(last) + 1 if last else None]):
            return http.HttpResponse(status=416, headers={"Content-Range": f"bytes */{file.size}"})
        response.status_code, response["Content-Length"] = 206, len(span)
        response["Content-Range"] = f"bytes {span[0]}-{span[-1]}/{file.size}"
    parts = file.parts(span.start, 0 if request.method == "HEAD" else span.stop)
    response.streaming_content = _asynchronous(parts) if hasattr(request, "scope") else parts  # only ASGI has a scope
    return response


# This is transaction.non_atomic_requests for every alias. A download must not wait for the write lease of the models.
serve._non_atomic_requests = send._non_atomic_requests = db.connections


async def _asynchronous(parts: Iterator[bytes]) -> AsyncIterator[bytes]:
    """Yield the parts one by one. Under ASGI, Django reads an ordinary iterator into memory before it sends a byte."""
    while part := await sync_to_async(lambda: next(parts, b""))():
        yield part


def _cleaned(name: str) -> str:
    return clean_name(name, exceptions.SuspiciousFileOperation)
