"""The settings of a web site, shared by the plugins for frameworks (docs/reference/settings.md).

SiteSettings converts and checks the values that a framework provides. `Site` opens the node that the settings describe.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence, Sized
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, ClassVar, Final, Literal, NamedTuple

from geraft.backups.settings import KEEP_DAYS, SEGMENT_SECONDS, ContinuousBackup
from geraft.config import Config, typed, typed_number, typed_path
from geraft.errors import ConfigError, NodeStopped
from geraft.names import checked_addresses, checked_members

if TYPE_CHECKING:
    from geraft.client.client import Client
    from geraft.security.tls import Tls

LONE_ADDRESS = "127.0.0.1:7001"
"""Default address of the node of a site that names no members. Another port is chosen if this one is in use."""
OWN_WRITES = "own_writes"
"""A value of the setting CONSISTENCY. The local node answers a visitor's reads of the replicated object, but first
waits until it has applied that visitor's writes."""
PER_REQUEST: Final = "request"
"""A value of the setting CONSISTENCY. In each web request, only the first query to a database checks with the leader
that the local copy is current."""


def consistency_of_databases(setting: str) -> Literal["linearizable", "lease", "request", "stale"]:
    """Convert a value of the setting CONSISTENCY to the argument `consistency` of geraft.db.connect.

    "own_writes" is converted to "linearizable", so each read first checks that the local copy of the database is
    current. Visitors therefore see their own commits on any machine, and no cookie has to track their writes.
    """
    for consistency in ("lease", PER_REQUEST, "stale"):
        if setting == consistency:
            return consistency
    return "linearizable"


def consistency_of_structures(setting: str) -> str:
    """Convert a value of the setting CONSISTENCY to the consistency that is used for reading the site's replicated
    object."""
    return {PER_REQUEST: "linearizable", OWN_WRITES: "stale"}.get(setting, setting)


class SiteNode(NamedTuple):
    """The opened node (or replicated object) of a web site, together with the site's setting CONSISTENCY."""

    node: Any
    consistency: Literal["linearizable", "request", "lease", "stale", "own_writes"] = "linearizable"


NODE_FINDERS: list[Callable[[str], SiteNode | None]] = []
"""Functions that framework plugins register, so that a database URL can use the node of a web site.

Each function in this list opens the node of a site. Its argument is the real path of the site's data directory, or ""
for the current site. The function returns None if no site of its framework uses that data directory.
"""

NAME_FINDERS: list[Callable[[str], Any]] = []
"""Like NODE_FINDERS, but the functions return the site's SiteNames, by which its tasks get their name."""

STORES_OF_TESTS: list[Callable[[], Any]] = []
"""Functions that framework plugins register, so that the tasks of a site's tests never reach a real cluster.

Each returns the object in memory that replaces the cluster while tests run, and None at other times.
"""

BEFORE_OPEN: list[Callable[[Site], None]] = []
"""Functions that Site.open() calls first. A site's management command `geraft` registers such a function, so that the
command can run before the site opens its node."""


class HiddenText(str):
    """A string whose repr() hides its content. This keeps the content out of debug error pages and error trackers,
    which record local variables."""

    __slots__ = ()

    def __repr__(self) -> str:
        return "'********'"


def members_in(text: str) -> dict[str, str]:
    """Return the addresses by id from text of the form "n1=host:port,n2=host:port". Raises ConfigError."""
    return _members(typed(text))


@dataclass(frozen=True)
class Site:
    """The settings of a site's node. They may be equal on all machines, because the node finds its own entry in
    `members`.

    The fields are the arguments of geraft.open(). Without `members` and `join`, the site runs alone.

    setting_format: a format string that turns a word such as MEMBERS into the name of the framework's setting, for
    error messages.
    backup_key_file: the key with which the site's commands write and read backups, if `backup` is None.

    Without `id`, the node uses the id stored in its data directory. If none is stored, it uses the id of the member
    whose address belongs to this machine. As a last resort, the name of the data directory becomes the id. With a
    secret, this last resort works only if the member of that name has an address of this machine.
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
    backup: ContinuousBackup | None = None
    backup_key_file: str = ""

    _opener: ClassVar[str] = "site"
    """The value of Opener.kind."""

    @property
    def is_alone(self) -> bool:
        """Whether the settings name no other node."""
        return not self.members and not self.join

    def has_store(self) -> bool:
        """Return whether the directory holds the log store of a node. Raises ConfigError."""
        from geraft.opening import storage_in

        return os.path.exists(storage_in(self.directory).path)

    def node_id(self) -> str:
        """Return the id of this machine's node. May block for DNS queries. Raises ConfigError.

        The method looks for the id first in the settings, and then in the data directory. Next it looks for a member
        whose address belongs to this machine. As a last resort, it uses the name of the data directory.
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
        """Return whether this machine may use `name`, the name of its directory, as its member id.

        The name must be in `members`. With a secret, that member's address must also belong to this machine. The reason
        is that an empty node then replaces the member with its id, and the directory may have the same name on all
        machines.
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
        """Return the member list with which the node `id` starts; None if the node joins a cluster."""
        if self.is_alone:
            return {id: self.listen or LONE_ADDRESS}
        return dict(self.members) if self.members else None

    def credentials(self, id: str) -> Tls | None:
        """Return the credentials of the node `id`, from the settings or the environment. Raises ConfigError."""
        from geraft.security.secret import credentials_from

        try:
            return credentials_from(self.tls_dir or None, self.secret, id)
        except ConfigError as error:
            raise ConfigError(str(error)) from None  # without the frames, whose variables hold parts of the secret

    def open(self, site_keys: Sequence[str] = ()) -> Any:
        """Run the node, or connect to the process that runs it, and return the site's replicated object. Blocks and
        raises like geraft.open().

        site_keys: the entries that this process adds to NodeStatus.site_keys.
        """
        from geraft import opening
        from geraft.node.opener import Opener, fingerprint

        for call in BEFORE_OPEN:
            call(self)
        open: Callable[..., Any] = opening.open  # its overloads need to know the class of the app
        id = self.node_id()
        places = sorted((self.members or {}).items()), self.join, self.listen, self.advertise
        backup = self.backup and vars(self.backup)  # a URL has a subclass
        settings = fingerprint(places, self.insecure, self.config or Config(), self.role == "spawn", backup)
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
            backup=self.backup,
            _opener=Opener(self._opener, settings, site_keys),
        )

    def seeds(self) -> tuple[str, ...]:
        """Return the addresses in `members` and `join`. For a site that runs alone, return the last address of its
        node.
        """
        if not self.is_alone:
            return (*(self.members or {}).values(), *(self.join or ()))
        from geraft.node.directory_client import seeds_of
        from geraft.opening import storage_in

        return seeds_of(storage_in(self.directory), ()) if self.directory else ()

    def client(self, timeout_seconds: float, tls: Tls | None) -> Client | None:
        """Return a client that accepts only the cluster to which the site's directory belongs.

        Returns None if the site lists its members and has no node on this machine. Raises NodeStopped if the site runs
        alone (without `members` and `join`) and its node is stopped. A client would be unsafe then, because the node of
        another site may have taken the free address.
        """
        from geraft.node.directory_client import directory_client
        from geraft.opening import storage_in
        from geraft.storage.store_lock import is_held

        if not self.directory:
            return None
        storage = storage_in(self.directory)
        if self.is_alone and not (is_held(storage.lock_path) and self.seeds()):
            raise NodeStopped(f"no node runs in {self.directory}: start the site")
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


# Reading the settings -------------------------------------------------------------------------------------------------


class SiteSettings(NamedTuple):
    """The checked settings of a site. The manual writes their names in upper case."""

    directory: str = ""
    """The data directory, where the node stores all data. Required for the first use of the data.

    It must be an absolute path outside the project, because a deploy may replace the project. It may lie within the
    project only if a mount point is between them, or if the project is `/` or the home directory.
    """
    id: str = ""
    """The name of the node in the cluster. It can't change after the first start. Default: detected.

    A node usually finds its id by itself (docs/operations/membership.md#the-id-of-a-node). Set `ID` if a node does not
    find itself in the member list.
    """
    members: dict[str, str] | None = None
    """The member list: a dict that maps ids to addresses, or a string such as `n1=host:port,n2=host:port`. Default:
    this node alone."""
    join: tuple[str, ...] | None = None
    """Addresses of a running cluster that this node should join. Use it instead of `MEMBERS`, together with
    `LISTEN`."""
    listen: str = ""
    """The `host:port` on which the node accepts connections. Default: the node's address in `MEMBERS`."""
    advertise: str = ""
    """The `host:port` at which other members reach this node, if that differs from `LISTEN`, as in a container."""
    secret: HiddenText | None = None
    """The secret of the cluster, with which nodes authenticate each other and encrypt their connections. Default: from
    GERAFT_SECRET or GERAFT_SECRET_FILE."""
    tls_dir: str = ""
    """The directory that holds the node's certificate. Use it instead of a secret."""
    insecure: bool = False
    """Run without a secret or certificate. Anyone who reaches the node's port can read and change all data."""
    role: str = ""
    """Which process of the machine runs the node (docs/sites/processes.md). Use `spawn` in production.

    All processes of a site on one machine share one node. Without `ROLE`, the first process that opens the data
    directory runs the node. The setting has three possible values:

    - With `spawn`, geraft starts a separate process for the node, so a web worker that hangs can't block the node.
    - With `own`, the process must run the node itself. It raises StorageLocked if another process already runs the
      node.
    - With `attach`, the process never runs the node. It only uses a node that another process runs.
    """
    config: Config | None = None
    """The node settings, as a dict or as a string of the form `name=value,name=value`."""
    open_timeout_seconds: float = 30.0
    """How long the first call of a process waits for the node of its machine to start."""
    timeout_seconds: float | None = None
    """Timeout of one call to a cache, a session or the replicated object. Databases have their own timeouts. Default:
    5."""
    consistency: Literal["linearizable", "request", "lease", "stale", "own_writes"] = "linearizable"
    """How a read makes sure that its data is current: `linearizable`, `lease`, `stale`, `request` or `own_writes`
    (docs/concepts/consistency.md)."""
    exactly_once: bool = False
    """Retry an interrupted write to a structure or a replicated object, and apply it only once. Databases, caches and
    sessions always do this."""
    site: str = ""
    """A name that identifies the site in the cluster. By default, its SECRET_KEY identifies it.

    Each site stores its caches, sessions and tasks under its own identity. Every site but the first one of a cluster
    needs this name as its identity. If you add `SITE` to an existing site, use the site's earlier identity as the
    value (docs/operations/deploys.md). With a different value, the site loses access to its caches, its sessions and
    its queued tasks. For this reason geraft does not remove quotes, spaces or a carriage return around the value, but
    logs a warning about them.
    """
    setting_format: str = "GERAFT_{}"
    backup_url: str = ""
    """Where to save the backup: a URL such as s3://bucket/shop, or the absolute path of a directory that all machines
    share."""
    backup_key_file: str = ""
    """A file with the key that encrypts the continuous backup, and the backups that the site's commands make. Without
    a key, backups are not encrypted. The program `geraft` reads only the variable GERAFT_BACKUP_KEY_FILE."""
    backup_keep_days: float = KEEP_DAYS
    """How many days back a restore can go."""
    backup_segment_seconds: float = SEGMENT_SECONDS
    """Interval at which new writes are saved, from 0.01 to 30."""
    start_timeout_seconds: float = 300.0
    """How long a starting process waits for the other machines, for example in `migrate`."""

    @classmethod
    def read(cls, values: Mapping[str, Any], setting_format: str = "GERAFT_{}") -> SiteSettings:
        """Convert and check the values with read_setting(), and return the settings.

        values: the raw values, by the names in SETTING_NAMES. Other keys are ignored. Pass the secret as HiddenText.
        setting_format: a format string that turns such a name into the name of the framework's setting.

        Raises ConfigError, which names the invalid setting.
        """
        found: dict[str, Any] = {}
        for name in SETTING_NAMES:
            try:
                if (value := read_setting(name, values.get(name))) is not None:
                    found[name.lower()] = value
            except ConfigError as error:
                raise ConfigError(f"{setting_format.format(name)}: {error}") from None
        settings = cls(**found, setting_format=setting_format)
        if settings.directory and settings.members and settings.id and settings.id not in settings.members:
            id, members, join = map(setting_format.format, ("ID", "MEMBERS", "JOIN"))
            raise ConfigError(
                f"the node {settings.id!r} is not in {members}, the first members of a new cluster: correct {id}, or"
                f" set {join} instead to join a running cluster"
            )
        return settings

    @property
    def has_several_members(self) -> bool:
        return len(self.members or ()) > 1 or bool(self.join)

    def of_node(self, app: Callable[[], Any]) -> Site:
        """Return the settings that open the node of this Flask or Django site.

        app: the class or factory of the replicated object or state machine that the node runs.
        """
        shared = {name: getattr(self, name) for name in self._fields if name in Site.__dataclass_fields__}
        backup = None
        if self.backup_url:
            backup = ContinuousBackup(
                self.backup_url, self.backup_key_file, self.backup_keep_days, self.backup_segment_seconds
            )
        own: dict[str, Any] = {"app": app, "timeout_seconds": self.open_timeout_seconds, "backup": backup}
        return Site(**shared | own)


def read_setting(name: str, value: Any) -> Any:
    """Convert the value of a setting to its type in SiteSettings; return None if it is not set. Raises ConfigError.

    Each value may also be given as text, for example from an environment variable. None, "" and an empty list or dict
    mean that the setting is not set. False means the same, unless the setting is a number of seconds.
    """
    if isinstance(value, str) and name not in _UNTRIMMED:
        value = typed(value)
    if value is None or (isinstance(value, Sized) and not value) or (value is False and not name.endswith("SECONDS")):
        return None
    try:
        return _READERS[name](value)
    except (TypeError, ValueError) as error:
        raise ConfigError(str(error)) from None


def _text(value: Any) -> str:
    if not isinstance(value, str | os.PathLike):
        raise ConfigError(f"it must be text, not {value!r}")
    return os.fspath(value)


def _secret(value: Any) -> HiddenText:
    if not isinstance(value, str):
        raise ConfigError("it must be text from `geraft secret`")
    return HiddenText(value)


def _path(value: Any) -> str:
    return typed_path(_text(value))


def _tls(value: Any) -> str | Tls:
    """Return the path of the certificates. A Tls object is accepted in its place, as by geraft.open."""
    from geraft.security.tls import Tls

    return value if isinstance(value, Tls) else _path(value)


def _name(value: Any) -> str:
    """Return an id as text.

    The value may be a number, because Flask converts numeric text when it reads environment variables itself.
    """
    return str(value) if type(value) is int else _text(value).strip()


def _pairs(value: Any, form: str) -> dict[str, Any]:
    """Return the value as a dict. The value is a dict, or text with NAME=VALUE pairs separated by commas.

    form: the format of one pair, as error messages show it.
    """
    if isinstance(value, Mapping):
        return dict(value)
    if not isinstance(value, str):
        raise ConfigError(f"it must be a dict, or text of the form {form},{form}, not {value!r}")
    pairs = [part.strip().partition("=") for part in value.split(",") if part.strip()]
    names = [name.strip() for name, _, _ in pairs]
    for name, equals, text in pairs:
        if not equals or not name:
            raise ConfigError(f"{name + equals + text!r} is not of the form {form}")
        if names.count(name.strip()) > 1:
            raise ConfigError(f"{name.strip()!r} is named twice in {value!r}")
    return {name.strip(): text.strip() for name, _, text in pairs}


def _members(value: Any) -> dict[str, str]:
    if not (members := _pairs(value, "id=host:port")):
        raise ConfigError("it names no member")
    return checked_members(members, "the list")


def _addresses(value: Any) -> tuple[str, ...]:
    return checked_addresses(value, "an address")


def _config(value: Any) -> Config:
    if isinstance(value, Config):
        return value
    return Config.of({name: _number(name, each) for name, each in _pairs(value, "NAME=VALUE").items()})


def _number(name: str, value: Any) -> Any:
    """Convert text to a number. Other values are returned unchanged, for the caller to check."""
    return typed_number(name, value) if isinstance(value, str) else value


def _seconds(value: Any) -> float:
    try:
        seconds = float(value)
    except TypeError, ValueError:
        seconds = 0.0
    if not 0 < seconds < 1e9:
        raise ConfigError(f"it must be a number of seconds above 0, not {value!r}")
    return seconds


def _boolean(value: Any) -> bool:
    words = {"1": True, "true": True, "yes": True, "on": True, "0": False, "false": False, "no": False, "off": False}
    if str(value).lower() not in words:
        raise ConfigError(f"it must be true or false, not {value!r}")
    return words[str(value).lower()]


def _one_of(*choices: str) -> Callable[[Any], str]:
    def read(value: Any) -> str:
        if value not in choices:
            raise ConfigError(f"it must be one of {', '.join(choices)}, not {value!r}")
        return str(value)

    return read


_READERS: dict[str, Callable[[Any], Any]] = {
    "DIRECTORY": _path,
    "ID": _name,
    "MEMBERS": _members,
    "JOIN": _addresses,
    "LISTEN": _text,
    "ADVERTISE": _text,
    "SECRET": _secret,
    "TLS_DIR": _tls,
    "INSECURE": _boolean,
    "ROLE": _one_of("own", "attach", "spawn"),
    "CONFIG": _config,
    "OPEN_TIMEOUT_SECONDS": _seconds,
    "START_TIMEOUT_SECONDS": _seconds,
    "TIMEOUT_SECONDS": _seconds,
    "CONSISTENCY": _one_of("linearizable", PER_REQUEST, "lease", "stale", OWN_WRITES),
    "EXACTLY_ONCE": _boolean,
    "SITE": _text,
    "BACKUP_URL": lambda value: ContinuousBackup(value).url,
    "BACKUP_KEY_FILE": _path,
    "BACKUP_KEEP_DAYS": lambda value: ContinuousBackup("/", keep_days=_number("it", value)).keep_days,
    "BACKUP_SEGMENT_SECONDS": lambda value: ContinuousBackup("/", segment_seconds=_number("it", value)).segment_seconds,
}
_UNTRIMMED = ("DIRECTORY", "TLS_DIR", "ID", "SITE", "SECRET", "BACKUP_KEY_FILE")
"""Settings whose text keeps its quotes and spaces, because it is checked elsewhere or names stored data."""
SETTING_NAMES = tuple(_READERS)
"""The names of the settings that all frameworks share."""
