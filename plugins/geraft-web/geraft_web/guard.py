"""Rejects cross-site requests (CSRF and DNS rebinding).

Any web page can make a browser send requests to any address, including a node on this machine. Such requests are
recognised by the headers Host, Origin and Sec-Fetch-Site, which pages cannot forge. In addition, a browser sends a CORS
preflight request before any cross-site request that an HTML form could not send.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from ipaddress import ip_address
from typing import Any, NamedTuple
from urllib.parse import urlsplit

SAFE = ("GET", "HEAD")


class Refusal(NamedTuple):
    """Why a request is rejected. status: the HTTP status."""

    status: str
    message: str


def refusal_of(environ: dict[str, Any], knows: Callable[[str], bool]) -> Refusal | None:
    """Return why the request is rejected; None if it is accepted.

    knows: a function that returns whether a host name is accepted in the Host header.
    """
    host = environ.get("HTTP_HOST", "")
    name = host_name(host)
    if name and not (is_own_name(name) or knows(name)):
        # Another site's host name may resolve to this address (DNS rebinding). The browser would then treat that site's
        # page as ours.
        todo = "add it to GERAFT_WEB_HOSTS, or pass it to site(hosts=)"
        return Refusal("421 Misdirected Request", f"the host name {name} is not accepted: {todo}")
    origin = environ.get("HTTP_ORIGIN")
    if origin is not None and urlsplit(origin).netloc != host:
        return Refusal("403 Forbidden", f"cross-origin requests are not allowed, and this one came from {origin}")
    if environ["REQUEST_METHOD"] in SAFE:
        return None
    if environ.get("HTTP_SEC_FETCH_SITE", "same-origin") not in ("same-origin", "none"):
        return Refusal("403 Forbidden", "cross-site requests are not allowed, and this one came from another site")
    kind = environ.get("CONTENT_TYPE", "").partition(";")[0].strip().lower()
    if environ["REQUEST_METHOD"] == "POST" and kind != "application/json":
        return Refusal("415 Unsupported Media Type", "a POST request must have the Content-Type application/json")
    return None


def host_name(host: str) -> str:
    """Return the name in a Host header, without the port."""
    try:
        return (urlsplit(f"//{host}").hostname or "").rstrip(".")
    except ValueError:
        return "?"


def is_own_name(name: str) -> bool:
    """Whether the host name is one that no foreign web site can have.

    Such names are IP addresses, localhost, and the names in geraft's certificates.
    """
    if name == "localhost" or name.endswith((".localhost", ".geraft")):
        return True
    try:
        ip_address(name)
    except ValueError:
        return False
    return True


def names_in(addresses: Collection[str]) -> set[str]:
    """Return the host names in addresses "host:port"."""
    return {host_name(address) for address in addresses}
