"""Uploaded files in the cluster of the current site (docs/sites/uploads.md). This module needs the extra `db` of
geraft.

Functions raise ValueError for an invalid name, and the errors of geraft.db.
"""

import io
import os
from typing import IO, cast

from flask import abort, current_app, request
from werkzeug import Response, wsgi

from geraft.db.upload_copies import COPIES_BYTES_MAX, UploadCopies
from geraft.db.uploads import BYTES_MAX, CHUNK_BYTES, Upload, Uploads, uploads_of_site
from geraft_flask.backend_checks import checked_structures
from geraft_flask.extension import object_of


def files(bytes_max: int | str = BYTES_MAX) -> Uploads:
    """Return the files of the current site. Within Geraft.cluster_in_memory() they are in memory too."""
    return uploads_of_site(checked_structures(object_of(current_app), "an upload"), "uploads", bytes_max)


def save(name: str, source: IO[bytes], *, overwrite: bool = False, bytes_max: int | str = BYTES_MAX) -> str:
    """Store the source from its present position to its end, and return the normal form of the name.

    overwrite: whether to replace a file of the same name. Otherwise such a file causes FileExistsError.
    bytes_max: the size limit of the file. A larger file causes CommandTooLarge.
    """
    parts = iter(lambda: b"" + source.read(CHUNK_BYTES), b"")  # a source of text raises TypeError
    return files(bytes_max).save(name, parts, overwrite=overwrite)


def open(name: str) -> io.BufferedReader:
    """Return a seekable reader for the file. Raises FileNotFoundError."""
    return io.BufferedReader(Upload(files(), name), CHUNK_BYTES)


def path(
    name: str, *, copies_directory: str | os.PathLike[str] = "/var/tmp", copies_bytes_max: int | str = COPIES_BYTES_MAX
) -> str:
    """Return the path of a read-only local copy of the current content. Writes to it are never replicated.

    The path of a missing file can be neither read nor created. A name with the component ".." is invalid, as in `send`.

    Each copy counts as at least 64 KiB. Copies that were requested in the last minute are never removed, so they can
    exceed copies_bytes_max. If the disk is almost full, the function raises OSError instead of adding a copy.

    The copy of a deleted upload stays until its space is needed. To remove all copies, stop the site on that machine,
    run `chmod -R u+w` on the folder geraft-uploads-UID in copies_directory, and delete it. UID is the user's id.

    copies_directory: a local directory for the copies. Raises ConfigError if it lies in a static folder.
    copies_bytes_max: the total size above which the least recently used copies are removed.
    """
    if ".." in os.fspath(name).split("/"):
        raise ValueError(f"the name {name!r} leaves its folder")
    served = [one.static_folder for one in (current_app, *current_app.blueprints.values())]
    return UploadCopies(copies_directory, "uploads", copies_bytes_max, served).path(files(), name)


def delete(name: str) -> None:
    """Delete the file if it exists."""
    files().delete(name)


def send(name: str) -> Response:
    """Respond with the file, or with one range of it. A missing file or an invalid name becomes a 404.

    The function checks no permissions. A name with the component ".." is invalid here, so that it can't leave the
    folder with which it begins.

    A URL with the component "." also becomes a 404. The response has an ETag, and browsers revalidate the file at each
    use unless you add a Cache-Control header. Each 512 KiB costs a round trip to the leader, except with the
    consistency "lease".
    """
    # In a URL, "." could pass for the name of a folder. Browsers never send it, but the site's own names may have it.
    if ".." in os.fspath(name).split("/") or "." in request.path.split("/"):
        abort(404)
    try:
        file = Upload(files(), name)
    except FileNotFoundError, ValueError:
        abort(404)
    if request.if_match and file.id not in request.if_match:  # Werkzeug would still send a range
        abort(412)
    # The wrapper of a WSGI server may be unable to seek to the start of a range.
    response = Response(wsgi.FileWrapper(cast(IO[bytes], file), CHUNK_BYTES), headers=file.headers())
    return response.make_conditional(request, accept_ranges=True, complete_length=file.size)
