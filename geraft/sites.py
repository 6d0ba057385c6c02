"""Site: the node settings of a web site, shared by the plugins for frameworks (docs/operating-a-site.md)."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple

from geraft.errors import ConfigError, NodeStopped
from geraft.names import checked_members

if TYPE_CHECKING:
    from geraft.client.client import Client
    from geraft.config import Config
    from geraft.security.tls import Tls

LONE_ADDRESS = "127.0.0.1:7001"
"""Address of the node of a site that names no members, unless another process listens there."""


class SiteNode(NamedTuple):
    """The opened node of a site or its object, and the site's setting CONSISTENCY."""

    node: Any
    consistency: str = "linearizable"


NODE_FINDERS: list[Callable[[str], SiteNode | None]] = []
"""Functions by which plugins share the nodes of their sites with database URLs. Each gets the real path of a directory,
or "" for the current site, and opens the node. It returns None if no site of its framework has that directory."""


class HiddenText(str):
    """Text that repr() does not show, so that debug pages and error trackers do not record it with local variables."""

    __slots__ = ()

    def __repr__(self) -> str:
        return "'********'"


def members_in(text: str) -> dict[str, str]:
    """Return the addresses by id from "n1=host:port,n2=host:port", as a variable has it. Raises ConfigError."""
    members: dict[str, str] = {}
    for part in filter(None, map(str.strip, text.split(","))):
        id, equals, address = map(str.strip, part.partition("="))
        if not equals or not id:
            raise ConfigError(f"{part!r} is not of the form id=host:port")
        if id in members:
            raise ConfigError(f"{id!r} is named twice")
        members[id] = address
    if not members:
        raise ConfigError("it names no member")
    return checked_members(members, "the list")


@dataclass(frozen=True)
class Site:
    """The settings of a site's node. They may be equal on all machines, as the node finds its own entry in `members`.

    The fields are the arguments of geraft.open. Without members and join the site runs alone.
    setting_format: turns a word such as MEMBERS into the name of the framework's setting, for error messages.
    """

    directory: str
    app: Callable[[], Any]
    id: str = ""
    members: Mapping[str, str] | None = None
    join: tuple[str, ...] | None = None
    listen: str = ""
    advertise: str = ""
    secret: str | None = field(default=None, repr=False)
    tls_dir: str = ""
    insecure: bool = False
    config: Config | None = None
    role: str = ""
    timeout_seconds: float = 30.0
    setting_format: str = "GERAFT_{}"

    @property
    def is_alone(self) -> bool:
        """Whether the settings name no other node."""
        return not self.members and not self.join

    def node_id(self) -> str:
        """Return the id of this machine's node. May block for DNS queries. Raises ConfigError.

        The first of these applies: the id in the settings, the id that the directory has stored, the member at an
        address of this machine, the name of the directory.
        """
        from geraft.node.own_id import own_id

        name = os.path.basename(os.path.abspath(self.directory)) if self.directory else ""
        try:
            id = self.id or own_id(
                self.directory, self.members, self.advertise or self.listen, setting=self.setting_format.format("ID")
            )
        except ConfigError:
            if self.members and not self._may_take(name, self.members):
                raise
            id = name
        if self.members and id not in self.members:
            raise ConfigError(self._explain_unlisted(id, self.members))
        return id

    def _may_take(self, name: str, members: Mapping[str, str]) -> bool:
        """Return whether the name of the directory may decide which member this machine is.

        With a secret an empty node replaces the member of its id, and the directory may have one name on all machines.
        So the member's address must then be one of this machine.
        """
        from geraft.node.own_id import own_id

        if name not in members:
            return False
        if self.tls_dir or self.credentials("") is None:
            return True
        try:
            return own_id(None, {name: members[name]}) == name
        except ConfigError:
            return False

    def _explain_unlisted(self, id: str, members: Mapping[str, str]) -> str:
        from geraft.node.own_id import own_id

        try:
            listed_id = own_id(None, members, self.advertise or self.listen)
        except ConfigError:
            advice = f"give this machine's entry the name {id}, on every machine"
        else:
            corrected = ",".join(f"{id if each == listed_id else each}={at}" for each, at in members.items())
            advice = f'write "{corrected}" on every machine'
        setting = self.setting_format.format("MEMBERS")
        return f"the node of {self.directory} is named {id!r}, which never changes, and {setting} lacks it: {advice}"

    def first_members(self, id: str) -> dict[str, str] | None:
        """Return the list of members for the node of this id; None if it joins a cluster."""
        if self.is_alone:
            return {id: self.listen or LONE_ADDRESS}
        return dict(self.members) if self.members else None

    def credentials(self, id: str) -> Tls | None:
        """Return the credentials of the node of this id, also from the environment. Raises ConfigError."""
        from geraft.security.secret import credentials_from

        try:
            return credentials_from(self.tls_dir or None, self.secret, id)
        except ConfigError as error:
            raise ConfigError(str(error)) from None  # without the frames, whose variables hold parts of the secret

    def open(self) -> Any:
        """Run the node or attach to it, and return the site's object. Blocks and raises as geraft.open."""
        from geraft import opening

        open: Callable[..., Any] = opening.open  # its overloads need to know the class of the app
        id = self.node_id()
        return open(
            self.directory,
            self.app,
            id=id,
            members=self.first_members(id),
            join=self.join,
            listen=self.listen,
            advertise=self.advertise,
            secret="",
            tls=self.credentials(id),
            insecure=self.insecure,
            any_port=self.is_alone and not self.listen,
            config=self.config,
            role=self.role,
            timeout_seconds=self.timeout_seconds,
        )

    def seeds(self) -> tuple[str, ...]:
        """Return the listed addresses. For a site that runs alone, return the one at which its node ran last."""
        if not self.is_alone:
            return (*(self.members or {}).values(), *(self.join or ()))
        from geraft.node.directory_client import seeds_of
        from geraft.opening import storage_in

        return seeds_of(storage_in(self.directory), ()) if self.directory else ()

    def client(self, timeout_seconds: float, tls: Tls | None) -> Client | None:
        """Return a client that calls only the cluster of the directory. None if the site lists its members and has no
        node on this machine.

        Raises NodeStopped if the site runs alone and its node is stopped: another site may have its address by now.
        """
        from geraft.config import Config
        from geraft.node.directory_client import directory_client
        from geraft.opening import storage_in
        from geraft.storage.store_lock import is_held

        if not self.directory:
            return None
        storage = storage_in(self.directory)
        if self.is_alone and not (is_held(storage.lock_path) and self.seeds()):
            raise NodeStopped(f"no node runs in {self.directory}: start the site, and send it a request")
        if not os.path.exists(storage.path):
            return None
        return directory_client(
            storage,
            () if self.is_alone else self.seeds(),
            exactly_once=False,
            message_bytes_max=(self.config or Config()).largest_message_bytes,
            tls=tls,
            timeout_seconds=timeout_seconds,
        )
