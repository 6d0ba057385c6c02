"""What of a node's Config its parts go by."""

from __future__ import annotations

from dataclasses import dataclass, fields

from geraft.config import Config
from geraft.core.settings import Settings
from geraft.replicated import sessions


@dataclass(frozen=True, slots=True, kw_only=True)
class PartSettings:
    """The settings of one node's parts, named as in Config.

    core: those of the algorithm. sessions: the limits of sessions that are opened while the node leads. followers_read:
    whether a follower answers linearizable reads itself.
    """

    core: Settings
    sessions: sessions.Limits
    compaction_log_bytes: int
    compaction_interval_seconds: float
    apply_retry_seconds: float = 1.0
    apply_retry_max_seconds: float = 1.0
    apply_stuck_seconds: float = 0.0
    read_threads: int = 1
    followers_read: bool = True
    feed_log_bytes_max: int = 1024 * 1024 * 1024


def settings_of(config: Config) -> PartSettings:
    return PartSettings(
        core=core_settings(config),
        sessions=session_limits(config),
        compaction_log_bytes=int(config.compaction_log_bytes),
        compaction_interval_seconds=config.compaction_interval_seconds,
        apply_retry_seconds=config.apply_retry_seconds,
        apply_retry_max_seconds=config.apply_retry_max_seconds,
        apply_stuck_seconds=config.apply_stuck_seconds,
        read_threads=max(int(config.read_threads), 1),
        feed_log_bytes_max=int(config.feed_log_bytes_max),
    )


def core_settings(config: Config) -> Settings:
    """What of the config the core uses: the fields of the same name."""
    return Settings(**{field.name: getattr(config, field.name) for field in fields(Settings)})


def session_limits(config: Config) -> sessions.Limits:
    return sessions.Limits(
        sessions_max=int(config.sessions_max),
        writes_max=int(config.session_writes_max),
        answer_bytes_max=int(config.session_answer_bytes_max),
        table_bytes_max=config.session_table_bytes,
    )
