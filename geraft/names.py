"""Checks for node ids, addresses and other text from outside, shared by all interfaces.

Ids and addresses end up in logs and on terminals, so control characters are rejected or escaped.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterable, Mapping
from typing import Any

from geraft.errors import ConfigError

ID_CHARACTERS_MAX = 255
HOST_CHARACTERS_MAX = 253
"""Longest host name in the domain name system."""
PORT_MAX = 65535
WILDCARD_HOSTS = frozenset({"0.0.0.0", "::"})
"""Host addresses that stand for every address of the machine. A node can listen on them, but other machines can't
connect to them."""

_ID = re.compile(rf"[!-~]{{1,{ID_CHARACTERS_MAX}}}")
_NOT_IN_IDS = frozenset(",=")
"""Separators in member lists such as n1=10.0.0.1:7001,n2=10.0.0.2:7001."""
_LABEL = re.compile(r"[a-z0-9_]([a-z0-9_-]{0,61}[a-z0-9_])?")
_SCHEME = re.compile(r"[A-Za-z][A-Za-z0-9+.-]*://")
_QUOTED_CHARACTERS_MAX = 100


def check_id(id: str, what: str = "a node id") -> str:
    """Return the id. Raises ConfigError unless it has 1 to 255 printable ASCII characters without space, "," and
    "=".

    what: the term for the id in the error message.
    """
    if not isinstance(id, str) or _ID.fullmatch(id) is None or _NOT_IN_IDS & set(id):
        raise ConfigError(
            f"{what} must be 1 to {ID_CHARACTERS_MAX} characters of printable ASCII without spaces, commas and equal"
            f" signs, not {abridged(id)}"
        )
    return id


def split_address(address: str, what: str = "an address") -> tuple[str, int]:
    """Return host and port of "host:port" or "[IPv6 host]:port", normalised: lower case, no leading zeros.

    Raises ConfigError, whose message names the mistake. what: name of the address in that message.
    """

    def wrong(todo: str) -> ConfigError:
        shown = "a URL" if re.search(r":.*@|://.*\?", ascii(address)) else abridged(address)  # It may have a password.
        return ConfigError(f"{what} must be host:port, not {shown}: {todo}")

    if not isinstance(address, str):
        raise wrong("pass a string")
    if scheme := _SCHEME.match(address):
        raise wrong(f"leave out {scheme[0]}")
    if "," in address:
        raise wrong("name one address, not a list")
    if "/" in address:
        raise wrong("leave out the slash and what follows it")
    if not address.isascii() or not address.isprintable() or " " in address:
        raise wrong("write it in ASCII, without spaces and control characters")
    if _is_ipv6(address.removeprefix("[").removesuffix("]")):
        if address.startswith("[") and address.endswith("]"):
            raise wrong("add the port")
        raise wrong("put the IPv6 host in brackets and the port behind them, such as [::1]:7001")
    host, colon, port = address.rpartition(":")
    if not colon:
        raise wrong("add the port, as in 10.0.0.1:7001")
    if not host:
        raise wrong("name the host too")
    if not port.isdigit() or len(port) > 10 or int(port) > PORT_MAX:
        raise wrong(f"the port must be a number up to {PORT_MAX}")
    if host.startswith("[") and host.endswith("]"):
        if not _is_ipv6(host[1:-1]):
            raise wrong("the text in brackets is not an IPv6 address")
        return str(ipaddress.IPv6Address(host[1:-1])), int(port)
    if _is_ipv6(host):
        raise wrong(f"put the IPv6 host in brackets: [{host}]:{port}")
    host = host.lower()
    labels = host.removesuffix(".").split(".")
    if len(host) > HOST_CHARACTERS_MAX or not all(_LABEL.fullmatch(label) for label in labels):
        raise wrong("the host must be an IP address or a name of letters, digits, dots and dashes")
    if labels[-1].isdigit() and not _is_ipv4(host):
        raise wrong("the host looks like an IPv4 address but is not valid")
    return host, int(port)


def join_address(host: str, port: int) -> str:
    """The inverse of split_address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def checked_address(address: str, what: str = "an address") -> str:
    """Return the normalised address, so that equal addresses are equal strings. Raises ConfigError if it is invalid."""
    return join_address(*split_address(address, what))


def checked_addresses(given: str | Iterable[str], what: str) -> tuple[str, ...]:
    """Return the normalised addresses of "host:port, host:port" or of a list, without duplicates.

    Raises ConfigError if an address is invalid. An empty list is valid.
    """
    if isinstance(given, str):
        given = filter(None, map(str.strip, given.split(",")))
    elif not isinstance(given, Iterable):
        raise ConfigError(f"{what} must be host:port, or several in a list, not {abridged(given)}")
    return tuple(dict.fromkeys(checked_address(address, what) for address in given))


def is_address(address: str) -> bool:
    """Whether split_address accepts it."""
    try:
        split_address(address)
    except ConfigError:
        return False
    return True


def checked_member_address(address: str, what: str = "the address of a member", *, port_may_be_0: bool = False) -> str:
    """Return the normalised address of a server that others connect to. Raises ConfigError for 0.0.0.0, :: and port
    0.

    port_may_be_0: accept port 0, with which the node of a one-node cluster listens on any free port.
    """
    host, port = split_address(address, what)
    if host in WILDCARD_HOSTS:
        raise ConfigError(
            f"{what} must be one that other nodes can connect to, not {abridged(address)}: use the machine's own"
            f" address here, and {address} only for listen"
        )
    if port == 0 and not port_may_be_0:
        raise ConfigError(f"{what} must have a port that other nodes can connect to, not 0 ({address})")
    return join_address(host, port)


def checked_members(members: Mapping[str, str], what: str = "the bootstrap list") -> dict[str, str]:
    """Return the normalised address of each member by id. Raises ConfigError, also if two members share an address."""
    if not isinstance(members, Mapping):
        raise ConfigError(f"{what} must be {{id: address, ...}}, not {abridged(members)}")
    if not members:
        raise ConfigError(f"{what} is empty: name at least this node")
    checked: dict[str, str] = {}
    for id, address in members.items():
        checked[check_id(id)] = checked_member_address(address, f"in {what}, the address of {id}", port_may_be_0=True)
    taken: dict[str, str] = {}
    for id, address in checked.items():
        other = taken.setdefault(address, id)
        if other != id and not address.endswith(":0"):
            raise ConfigError(f"{what} has {other} and {id} both at {address}: give each an address of its own")
    return checked


def checked_dial(dial: Mapping[str, str] | None) -> dict[str, str]:
    """Return `dial` with normalised addresses. It maps a member's address to the address to connect to. Raises
    ConfigError."""
    if not isinstance(dial or {}, Mapping):
        raise ConfigError(f"dial must be {{member address: address to connect to, ...}}, not {abridged(dial)}")
    what = "each address in dial"
    return {checked_address(address, what): checked_address(by, what) for address, by in (dial or {}).items()}


def printable(text: str) -> str:
    """Escape all unprintable characters, which could control a terminal or forge log lines."""
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() else c.encode("unicode_escape", "replace").decode() for c in text)


def is_loopback(host: str) -> bool:
    """Whether the host is a loopback address, or named localhost. Does not resolve other names."""
    if _is_ipv4(host) or _is_ipv6(host):
        return ipaddress.ip_address(host).is_loopback
    return host == "localhost" or host.endswith(".localhost")


def has_host_name(address: str) -> bool:
    """Whether the address is a valid "host:port" whose host is a name, and not an IP address."""
    try:
        host, _ = split_address(address)
    except ConfigError:
        return False
    return not (_is_ipv4(host) or _is_ipv6(host))


def may_hide_loopback(address: str) -> bool:
    """Whether the address has a host name that is not meant to be loopback, as localhost is."""
    return has_host_name(address) and not is_loopback(split_address(address)[0])


def _is_ipv6(host: str) -> bool:
    try:
        ipaddress.IPv6Address(host)
    except ValueError:
        return False
    return True


def _is_ipv4(host: str) -> bool:
    try:
        ipaddress.IPv4Address(host)
    except ValueError:
        return False
    return True


def check_text(text: str, what: str) -> str:
    """Return the text. Raises ConfigError if it can't be encoded as UTF-8.

    Such text results from invalid bytes in command-line arguments and paths.

    what: the term for the text in the error message.
    """
    try:
        text.encode()
    except AttributeError, UnicodeEncodeError:
        raise ConfigError(f"{what} must be text that is valid UTF-8, not {abridged(text)}") from None
    return text


def abridged(given: Any) -> str:
    """Quote any value for an error message: in ASCII, and shortened if it is long."""
    text = ascii(given)
    return (
        text if len(text) <= _QUOTED_CHARACTERS_MAX else f"{text[:_QUOTED_CHARACTERS_MAX]}... ({len(text)} characters)"
    )
