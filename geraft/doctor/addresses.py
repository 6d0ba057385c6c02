"""Names and addresses of the members: what they resolve to on this machine, and whether their ports are reachable."""

from __future__ import annotations

import errno
import ipaddress
import socket
import time
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from geraft.doctor.findings import Finding, with_unit
from geraft.names import is_loopback, may_hide_loopback, split_address

SLOW_SECONDS = 1.0
CONNECT_SECONDS = 3.0
NOT_STARTED = frozenset({errno.ECONNREFUSED})
"""Connection errors which mean that the machine is reachable, but its node does not run yet."""


class ResolvedAddress(NamedTuple):
    """What a member's address resolves to on this machine."""

    port: int
    ips: frozenset[str]
    error: str
    seconds: float
    """Duration of the lookup."""
    names: frozenset[str] = frozenset()
    """Names of the IP addresses, by reverse lookup."""
    connect_error: str = ""
    """Error of a test connection to the port.

    It is empty if the connection succeeded, or if it was refused, which only means that no node runs yet.
    """
    is_name_server_down: bool = False
    """Whether the lookup failed because no name server answered it, and not because the name is unknown."""


def probe(members: Mapping[str, str]) -> dict[str, ResolvedAddress]:
    """Resolve the address of each member and connect to it, all in parallel. Blocks until the slowest is done."""
    with ThreadPoolExecutor(max_workers=16) as threads:
        return dict(zip(members, threads.map(_probe_one, members.values()), strict=True))


def _probe_one(address: str) -> ResolvedAddress:
    found = _resolve(address)
    if not found.ips:
        return found
    names = set()
    for ip in found.ips:
        try:
            names.add(socket.getnameinfo((ip, 0), socket.NI_NAMEREQD)[0].rstrip(".").lower())
        except OSError:
            continue  # many addresses have no name, and need none
    return found._replace(names=frozenset(names), connect_error=_connect_error(address))


def _connect_error(address: str) -> str:
    try:
        socket.create_connection(split_address(address), CONNECT_SECONDS).close()
    except OSError as error:
        return "" if error.errno in NOT_STARTED else str(error.strerror or error)
    return ""


def _resolve(address: str) -> ResolvedAddress:
    host, port = split_address(address)
    began = time.perf_counter()
    try:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except OSError as error:
        failed = ResolvedAddress(port, frozenset(), error.strerror or str(error), time.perf_counter() - began)
        return failed._replace(is_name_server_down=error.errno == socket.EAI_AGAIN)
    ips = frozenset(str(place[0]) for *_, place in found)
    return ResolvedAddress(port, ips, "", time.perf_counter() - began)


def check(
    members: Mapping[str, str], resolved: Mapping[str, ResolvedAddress], listen: str = "", reached: Collection[str] = ()
) -> Iterator[Finding]:
    """Yield the problems of the members' addresses.

    members: the address of each member, by id.
    resolved: the result of probe() for these members.
    listen: the setting `listen` of the node on this machine, if it is known.
    reached: the ids of the members to which another member is connected.
    """
    for id, found in resolved.items():
        if found.error:
            yield Finding(
                id,
                f"the name in {members[id]} can't be resolved: {found.error}",
                "repair the name servers in /etc/resolv.conf. Until they work, a node can start only with the addresses"
                " that it has saved in its data directory"
                if found.is_name_server_down
                else "add it to the DNS, or to /etc/hosts of every member",
            )
        elif found.seconds > SLOW_SECONDS:
            yield Finding(
                id,
                f"resolving the name in {members[id]} took {with_unit(found.seconds, 's')}",
                "look at the name servers in /etc/resolv.conf: one of them does not answer",
                serious=False,
            )
        if found.connect_error:
            yield Finding(
                id,
                f"{members[id]} does not answer, not even by refusing the connection: {found.connect_error}",
                "open the port in the firewalls between this machine and that one, in both directions",
            )
    yield from _loopback(members, resolved, listen, reached)
    yield from _swapped_names(members, resolved)
    yield from _shared(members, resolved)


def _loopback(
    members: Mapping[str, str], resolved: Mapping[str, ResolvedAddress], listen: str, reached: Collection[str]
) -> Iterator[Finding]:
    """Find loopback addresses in a cluster of several machines: other members can't reach a node there."""
    here = {id for id, found in resolved.items() if found.ips and all(map(_is_loopback, found.ips))}
    if len(here) == len(resolved):
        return  # the whole cluster runs on this machine, for a trial
    listens_elsewhere = bool(listen) and listen not in members.values() and not is_loopback(split_address(listen)[0])
    for id in sorted(here):
        advice = "give the address that the others can reach"
        if may_hide_loopback(members[id]):  # the name may have its real address on the other machines
            if listens_elsewhere or id in reached:
                continue
            advice = f"give the name its real address in /etc/hosts, or set listen to 0.0.0.0:{resolved[id].port}"
        yield Finding(
            id,
            f"{members[id]} resolves to {', '.join(sorted(resolved[id].ips))}, which is the local address of every"
            " machine: the other members can't reach it there",
            advice,
        )


def _is_loopback(ip: str) -> bool:
    return ipaddress.ip_address(ip.partition("%")[0]).is_loopback


def _swapped_names(members: Mapping[str, str], resolved: Mapping[str, ResolvedAddress]) -> Iterator[Finding]:
    """Find host names that resolve to the machine of another member."""
    hosts = {id: split_address(address)[0].lower() for id, address in members.items()}
    for id, found in resolved.items():
        others = sorted(other for other in members if hosts[other] in found.names and hosts[other] != hosts[id])
        if others and hosts[id] not in found.names:
            yield Finding(
                id,
                f"{hosts[id]} resolves to {', '.join(sorted(found.ips))}, whose name is {hosts[others[0]]}, the machine"
                f" of {others[0]}",
                "compare both names in the DNS and in /etc/hosts: one of them leads to the wrong machine",
            )


def _shared(members: Mapping[str, str], resolved: Mapping[str, ResolvedAddress]) -> Iterator[Finding]:
    """Find members that have the same address, and machines that hold a majority of the members."""
    by_place: dict[tuple[str, int], list[str]] = defaultdict(list)
    by_machine: dict[str, list[str]] = defaultdict(list)
    for id, found in resolved.items():
        for ip in found.ips:
            by_place[ip, found.port].append(id)
            by_machine[ip].append(id)
    reported = set()
    for ids in by_place.values():
        if len(ids) > 1 and tuple(ids) not in reported:
            reported.add(tuple(ids))
            yield Finding(
                ids[0],
                f"{' and '.join(ids)} have the same address: {', '.join(members[id] for id in ids)}",
                "give each member an address of its own",
            )
    for ip, ids in by_machine.items():
        if 2 * len(ids) >= len(members) > 1 and not _is_loopback(ip) and tuple(ids) not in reported:
            reported.add(tuple(ids))
            yield Finding(
                ids[0],
                f"{' and '.join(ids)} run on one machine, {ip}: if it fails, the other members are not a majority",
                "run each member on a machine of its own",
            )
