"""Identity and settings of a node, and how settings change while it runs."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, fields
from typing import Any

from geraft.common.logs import Logger
from geraft.common.time_limits import time_limits
from geraft.common.versions import FEATURE_LEVEL, allowed_level
from geraft.config import Config, is_same_on_all
from geraft.core.settings import Settings
from geraft.replicated import sessions
from geraft.security.tls import Tls
from geraft.storage.base import is_store_of
from geraft.threads.waiters import Waiter

log = Logger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeSpec:
    """Identity and addresses of a node, as passed to RaftNode. group: its name if a process runs many groups."""

    id: str
    listen: str = ""
    bootstrap: Mapping[str, str] | None = None
    cluster_name: str = ""
    join: tuple[str, ...] = ()
    learner: bool = False
    advertise: str = ""
    dial: Mapping[str, str] = field(default_factory=dict)
    group: str = ""
    tls: Tls | None = None
    insecure: bool = False

    @property
    def has_secret(self) -> bool:
        return self.tls is not None and self.tls.is_from_secret

    @property
    def identity_in_secret(self) -> str:
        """As in Tls; "" for a group, as a secret names only one cluster."""
        return self.tls.identity_in_secret if self.tls is not None and not self.group else ""

    def has_other_name(self, store_id: str) -> bool:
        """Return whether the store was initialised under another cluster name than this node's."""
        return is_store_of(store_id, self.cluster_name) is False

    @property
    def label(self) -> str:
        """The node's name in log messages."""
        return f"{self.id} of {self.group}" if self.group else self.id


@dataclass(frozen=True, slots=True, kw_only=True)
class ComponentSettings:
    """Settings of a node's components, named as in Config.

    core: the settings of the Raft core.
    sessions: the limits of sessions that are opened while the node leads.
    followers_read: whether followers answer linearizable reads.
    level_allowed: the highest feature level that the node allows its cluster to use.
    """

    core: Settings
    sessions: sessions.SessionLimits
    compaction_log_bytes: int
    compaction_interval_seconds: float
    apply_retry_seconds: float = 1.0
    apply_retry_max_seconds: float = 1.0
    apply_stuck_seconds: float = 0.0
    read_threads: int = 1
    followers_read: bool = True
    feed_log_bytes_max: int = 1024 * 1024 * 1024
    level_allowed: int = FEATURE_LEVEL
    disk_reserve_bytes: int = 0


def component_settings(config: Config) -> ComponentSettings:
    return ComponentSettings(
        core=core_settings(config),
        sessions=session_limits(config),
        compaction_log_bytes=int(config.compaction_log_bytes),
        compaction_interval_seconds=config.compaction_interval_seconds,
        apply_retry_seconds=config.apply_retry_seconds,
        apply_retry_max_seconds=config.apply_retry_max_seconds,
        apply_stuck_seconds=config.apply_stuck_seconds,
        read_threads=max(int(config.read_threads), 1),
        feed_log_bytes_max=int(config.feed_log_bytes_max),
        disk_reserve_bytes=int(config.disk_reserve_bytes),
        level_allowed=allowed_level(int(config.feature_level_max)),
    )


def core_settings(config: Config) -> Settings:
    """Return the settings of the core, copied from the fields of Config with the same names."""
    names = {field.name for field in fields(Settings)} & {field.name for field in fields(Config)}
    return Settings(
        **{name: getattr(config, name) for name in names}, patience_seconds=time_limits.member_patience_seconds
    )


def session_limits(config: Config) -> sessions.SessionLimits:
    return sessions.SessionLimits(
        sessions_max=int(config.sessions_max),
        writes_max=int(config.session_writes_max),
        answer_bytes_max=int(config.session_answer_bytes_max),
        table_bytes_max=config.session_table_bytes,
    )


class SettingsRequest(Waiter):
    """A call that waits for a change of settings.

    change: a function that makes the change. It is called on the node loop between two steps of the core, and returns
    the answer for the caller and the core's new settings. If it raises ConfigError, nothing has changed.
    """

    __slots__ = ("change",)

    def __init__(self, change: Callable[[], tuple[Any, Settings]]) -> None:
        super().__init__()
        self.change = change


class SettingsTuner:
    """Holds the node's current Config, and changes it. also: a further callback that receives each new Config."""

    def __init__(self, config: Config, tune: Callable[[ComponentSettings], None], label: str) -> None:
        self.config = config
        self.also: list[Callable[[Config], None]] = []
        self._tune_components = tune
        self._label = label

    def tuning(self, changes: Mapping[str, float]) -> SettingsRequest:
        """Return a request that changes settings on the node loop. Its result is the new Config."""
        return SettingsRequest(lambda: self._tune(dict(changes)))

    def _tune(self, changes: Mapping[str, float]) -> tuple[Config, Settings]:
        """Change settings, or raise ConfigError without an effect. On the node loop, between two steps of the core."""
        old, config = self.config, self.config.tuned(changes)
        settings = component_settings(config)
        self.config = config
        self._tune_components(settings)
        for tell in self.also:
            tell(config)
        for setting in fields(config):
            before, after = getattr(old, setting.name), getattr(config, setting.name)
            if before != after:
                todo = ": set it on all nodes of the cluster" if is_same_on_all(setting) else ""
                log.warning("%s: %s is now %s, not %s%s", self._label, setting.name, after, before, todo)
        return config, settings.core
