"""An S3 server on loopback with the rules that real buckets have. As a script, it serves on the given port."""

from __future__ import annotations

import os
import sys
from collections import defaultdict
from typing import Any

import pytest
from moto.server import create_backend_app
from werkzeug import Request, Response
from werkzeug.serving import make_server
from werkzeug.test import Client

BUCKET = "backups"
PREFIX = "shop/"


class StrictBucket:
    """The server of moto, for a key that is limited to PREFIX. It copies nothing, and wants parts of equal sizes.

    actions: the requests so far, such as "PUT" and "LIST".
    denied: the actions that it refuses also below PREFIX.
    """

    def __init__(self, port: int = 0) -> None:
        self.actions: list[str] = []
        self.denied: set[str] = set()
        self._part_sizes: dict[str, list[int]] = defaultdict(list)
        self._moto = create_backend_app("s3")
        Client(self._moto).put(f"/{BUCKET}")
        self.server = make_server("127.0.0.1", port, self._serve, threaded=True)

    def _serve(self, environ: dict[str, Any], start_response: Any) -> Any:
        request = Request(environ)
        if refusal := self._refusal_of(request):
            request.get_data()
        return (refusal or self._moto)(environ, start_response)

    def _refusal_of(self, request: Request) -> Response | None:
        if "delete" in request.args:  # S3 lists the files that stay in an answer with the status 200.
            error = f"<Key>{PREFIX}file</Key><Code>AccessDenied</Code><Message>Access Denied</Message>"
            stays = f"<DeleteResult><Error>{error}</Error></DeleteResult>"
            return Response(stays) if "DELETE" in self.denied else None
        action = "LIST" if "list-type" in request.args else request.method
        self.actions.append(action)
        key = request.args.get("prefix", request.path.removeprefix(f"/{BUCKET}/"))
        if action in self.denied or not key.startswith(PREFIX) or "x-amz-copy-source" in request.headers:
            return _error("AccessDenied", 403)
        if "uploadId" in request.args:
            sizes = self._part_sizes[request.args["uploadId"]]
            if action == "PUT":
                sizes.append(request.content_length or 0)
            elif action == "POST" and (len(set(sizes[:-1])) > 1 or sizes[-1] > sizes[0]):
                return _error("InvalidPart", 400)
        return None


def _error(code: str, status: int) -> Response:
    return Response(f"<Error><Code>{code}</Code><Message>{code}</Message></Error>", status)


def direct_clients_to(port: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let S3 clients use this port of loopback, and none of the developer's settings and keys."""
    for name in [name for name in os.environ if name.startswith(("AWS_", "FSSPEC_"))]:
        monkeypatch.delenv(name)
    variables = {
        "AWS_ENDPOINT_URL": f"http://127.0.0.1:{port}",
        "AWS_ACCESS_KEY_ID": "anything",
        "AWS_SECRET_ACCESS_KEY": "anything",
        "AWS_DEFAULT_REGION": "us-east-1",
        "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_CONFIG_FILE": os.devnull,
    }
    for name, value in variables.items():
        monkeypatch.setenv(name, value)


if __name__ == "__main__":
    StrictBucket(int(sys.argv[1])).server.serve_forever()
