"""geraft web: serves the page of a cluster to the browser of this machine."""

from __future__ import annotations

import secrets
import signal
import webbrowser
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from hmac import compare_digest
from html import escape
from pathlib import Path
from socketserver import ThreadingMixIn
from tempfile import TemporaryDirectory
from typing import Any
from urllib.parse import quote
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer, make_server

import click

from geraft.admin.command import Failed, client_of, cluster_options, print_secret
from geraft.admin.local_cluster import LocalCluster, directory_on_disk

REQUEST_SECONDS = 5.0
"""Time limit of a request to the cluster."""


class Server(ThreadingMixIn, WSGIServer):
    """Serves each request in its own thread, because event streams and backups take long."""

    daemon_threads = True


class Quiet(WSGIRequestHandler):
    """A request handler that does not log requests."""

    def log_message(self, format: str, *args: Any) -> None:
        pass


def without_bodies_for_head(page: Callable[..., Iterable[bytes]]) -> Callable[..., Iterable[bytes]]:
    """Wrap the application so that responses to HEAD have no body. wsgiref would otherwise send the body."""

    def answer(environ: dict[str, Any], start_response: Any) -> Iterable[bytes]:
        body = page(environ, start_response)
        return [] if environ["REQUEST_METHOD"] == "HEAD" else body

    return answer


@click.command()
@cluster_options
@click.option("--port", type=click.IntRange(0, 65535), default=0, help="Local port.  [default: a free one]")
@click.option("--try", "tries", is_flag=True, help="Start three local nodes that end with this command.")
@click.option("--open", "opens", is_flag=True, help="Open the page in the browser.")
def web(seeds: tuple[str, ...], group: str, port: int, tries: bool, opens: bool) -> None:
    """Serve the status page of a cluster on this machine. The command runs until Ctrl-C.

    Every node has the same page on its own port. This command is for clusters with TLS: it uses your certificate, so
    your browser needs none, and you have the rights of its role. The printed URL contains a key, without which requests
    are rejected.

    \b
    Example
      geraft web --seeds 10.0.0.1:7001 --tls-dir certs/ann
    \b
    Example: three temporary nodes
      geraft web --try --open
    """
    with ExitStack() as stack:
        if tries:
            signal.signal(signal.SIGTERM, signal.default_int_handler)  # stops the nodes and deletes their data
            directory = stack.enter_context(TemporaryDirectory(prefix="geraft-", dir=directory_on_disk()))
            cluster = stack.enter_context(LocalCluster(3, Path(directory)))
            seeds = tuple(cluster.addresses)
            click.echo(f"three nodes run, for geraft kv put color green --seeds {seeds[0]}")
        serve(seeds, group, port, opens)


def open_browser(url: str, directory: Path) -> None:
    """Open the URL in the browser, through a file that redirects to it.

    The URL contains the access key. If it were passed as an argument of the browser's process, all users of the machine
    could read it.
    """
    file = directory / "open.html"
    file.write_text(f'<!doctype html>\n<meta http-equiv="refresh" content="0; url={escape(url)}">\n')
    webbrowser.open(file.as_uri())


def serve(seeds: tuple[str, ...], group: str, port: int, opens: bool) -> None:
    """Serve the page until Ctrl-C."""
    from geraft_web import site

    key = secrets.token_urlsafe(24)

    def role(environ: dict[str, Any]) -> str:
        shown = environ.get("HTTP_AUTHORIZATION", "").removeprefix("Bearer ")
        return "admin" if compare_digest(shown.encode(), key.encode()) else ""  # the nodes check the role

    with client_of(seeds, REQUEST_SECONDS, group) as client:
        try:
            page = without_bodies_for_head(site(client, role=role))
            server = make_server("127.0.0.1", port, page, Server, Quiet)
        except OSError as error:
            raise Failed(f"can't listen on 127.0.0.1:{port}: {error.strerror}") from None
        url = f"http://127.0.0.1:{server.server_port}/#token={quote(key)}"
        print_secret(f"{url}\nCtrl-C ends it")
        try:
            with TemporaryDirectory(prefix="geraft-") as directory:  # readable by its owner only
                if opens:
                    open_browser(url, Path(directory))
                server.serve_forever()
        except KeyboardInterrupt:
            pass
        finally:
            server.server_close()
