"""Listening TCP sockets: resolves a host name, checks that its addresses are free, and detects whether other machines
can reach them."""

from __future__ import annotations

import errno
import socket
from _socket import socket as native_socket
from collections.abc import Sequence
from ipaddress import ip_address

from geraft.errors import AddressInUse, ConfigError
from geraft.names import join_address, split_address
from geraft.transport.protocol.resolver import family_of, resolve


def check_address_free(address: str, *, guarded: bool = True) -> None:
    """Check that a server can listen at the address.

    Raises AddressInUse if any socket listens there. Raises ConfigError if this machine does not have the address. If
    `guarded` is False, also raises ConfigError for an address that other machines can reach.

    gRPC's own check is not enough: it succeeds as soon as one of a host name's addresses is free, and it reports no
    reasons.
    """
    probes = _bound(address, 0)
    exposed = _is_exposed(probes)
    for probe in probes:
        probe.close()
    if exposed and not guarded:
        raise exposed_without_tls(address)


def exposed_without_tls(address: str) -> ConfigError:
    """The error for a node without TLS that other machines could reach."""
    return ConfigError(
        f"other machines reach {address}, and without TLS any of them can read all data and control the cluster: set"
        " GERAFT_SECRET (secret=) on all members to the output of `geraft secret`, or pass tls= (--tls-dir) with"
        " certificates from `geraft certs`, or insecure=True (--insecure) if you trust all those machines"
    )


def _is_exposed(sockets: Sequence[native_socket]) -> bool:
    """Whether other machines reach one of these sockets."""
    hosts = [sock.getsockname()[0].partition("%")[0] for sock in sockets]
    return not all(ip_address(host).is_loopback for host in hosts)


PORTS_TRIED = 10
"""Maximum number of ports that are tried for port 0. A port must be free at every address of the host name, so the
first choice may fail."""


def bind(address: str) -> tuple[list[native_socket], str, bool]:
    """Listen at every IP address of the host name in `address`. Port 0 picks a free port.

    Returns the sockets, the address with the actual port, and whether other machines can reach that address. May block
    for a DNS query. Raises AddressInUse, or ConfigError if this machine does not have the address.
    """
    host, port = split_address(address)
    for tried in range(PORTS_TRIED):
        try:
            sockets = _bound(address, socket.SOMAXCONN)
            return sockets, join_address(host, sockets[0].getsockname()[1]), _is_exposed(sockets)
        except AddressInUse:
            if port or tried == PORTS_TRIED - 1:
                raise
    raise AssertionError("unreachable")


def _bound(address: str, backlog: int) -> list[native_socket]:
    """Return one bound socket for each IP address of the host name, all with the same port. The sockets also listen
    unless backlog is 0."""
    host, port = split_address(address)
    try:
        found = resolve(address, to_listen=True)  # a worker may take the node over while the name server is down
    except OSError as error:
        raise ConfigError(f"can't listen on {address}: {error}") from None
    everywhere = host in ("::", "0.0.0.0") and socket.has_dualstack_ipv6()
    if everywhere:  # either means all addresses of both families, as in gRPC
        found = [("::", port, 0, 0)]
    bound: list[native_socket] = []
    try:
        for where in found:
            family = family_of(where)
            try:
                made = native_socket(family, socket.SOCK_STREAM)
            except OSError:
                continue  # this machine lacks the address family
            bound.append(made)
            made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if family == socket.AF_INET6:
                made.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, not everywhere)
            try:
                made.bind((where[0], bound[0].getsockname()[1] if len(bound) > 1 else port, *where[2:]))
                if backlog:
                    made.setblocking(False)
                    made.listen(backlog)
            except OSError as error:
                if error.errno == errno.EADDRINUSE:
                    raise AddressInUse(
                        f"{address} is in use: another process or another node listens there; stop it or choose another"
                    ) from None
                if error.errno == errno.EADDRNOTAVAIL and family == socket.AF_INET6:
                    bound.pop().close()  # "localhost" includes ::1 even where IPv6 is off
                    continue
                if error.errno == errno.EADDRNOTAVAIL:
                    raise ConfigError(
                        f"can't listen on {address}: this machine has no such address. If the other members"
                        f" reach it at that address, as with a container, listen on {join_address('0.0.0.0', port)},"
                        f" and advertise {address}"
                    ) from None
                raise ConfigError(f"can't listen on {address}: {error}") from None
        if not bound:
            raise ConfigError(f"can't listen on {address}: this machine has none of its addresses")
        return bound
    except BaseException:
        for each in bound:
            each.close()
        raise


def is_of_this_machine(host: str) -> bool:
    """Whether the host name or address belongs to this machine. Tests this by binding a socket, and sends nothing."""
    try:
        found = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)
    except OSError:
        return False  # an orchestrator may publish the name of another member only when that member starts
    for family, kind, protocol, _, where in found:
        try:
            with socket.socket(family, kind, protocol) as probe:
                probe.bind(where)
        except OSError:
            continue
        return True
    return False
