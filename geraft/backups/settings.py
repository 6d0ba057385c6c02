"""ContinuousBackup: where a cluster is saved, how often, and for how long."""

from __future__ import annotations

import os
from dataclasses import dataclass
from importlib.util import find_spec

from geraft.common.urls import with_safe_repr, without_secrets
from geraft.errors import ConfigError

KEEP_DAYS = 7.0
KEEP_DAYS_MAX = 36_500
SEGMENT_SECONDS = 1.0
SEGMENT_SECONDS_MIN = 0.01
SEGMENT_SECONDS_MAX = 30.0
"""A backup that has saved nothing for a minute counts as stopped, so the interval stays well below that."""
BACKUP_SECONDS_MAX = 60.0
"""The age of the newest saved write from which a continuous backup is behind. An idle cluster reaches 42 s."""


@dataclass(frozen=True)
class ContinuousBackup:
    """The settings of a continuous backup, for geraft.open. Raises ConfigError.

    The leader saves a full backup once a day. To keep restores quick, it saves a further one after 256 MiB of segments
    or after 10,000 segments, and later if the last full backup was large. It also saves one if it finds that its newest
    files were deleted. After an error, it retries with growing pauses of up to five minutes.

    A stopping leader spends up to half of stop_timeout_seconds on saving its last writes. With the role "spawn", a
    stopping follower waits up to five seconds for that.

    url: any URL of fsspec, such as s3://bucket/site, or the absolute path of a directory.
    key_file: a file with encryption keys of 64 hexadecimal digits each; "" for no encryption. The first key encrypts
    new data.
    keep_days: how many days into the past a restore can go. At least so many full backups stay, in case a clock
    jumps ahead. Backups of another cluster are never deleted. After a reset to older data directories, the backups with
    the lost writes stay too, unless the log has outgrown them before the next full backup.
    segment_seconds: the time between two uploads of new writes, at most 30.
    """

    url: str
    key_file: str = ""
    keep_days: float = KEEP_DAYS
    segment_seconds: float = SEGMENT_SECONDS

    def __post_init__(self) -> None:
        if not isinstance(self.url, str | os.PathLike) or not ("://" in str(self.url) or os.path.isabs(self.url)):
            shown = repr(without_secrets(self.url)) if isinstance(self.url, str) else without_secrets(repr(self.url))
            raise ConfigError(f"a backup needs a URL such as s3://bucket/site, or an absolute path, not {shown}")
        if type(self.keep_days) not in (int, float) or not 0 < self.keep_days <= KEEP_DAYS_MAX:
            raise ConfigError(f"backups must be kept for a number of days above 0, not {self.keep_days!r}")
        seconds = self.segment_seconds
        if type(seconds) not in (int, float) or not SEGMENT_SECONDS_MIN <= seconds <= SEGMENT_SECONDS_MAX:
            raise ConfigError(
                f"segments must be {SEGMENT_SECONDS_MIN:g} to {SEGMENT_SECONDS_MAX:g} seconds apart, not {seconds!r}"
            )
        object.__setattr__(self, "url", with_safe_repr(os.fspath(self.url)))
        object.__setattr__(self, "key_file", self.key_file and os.path.abspath(self.key_file))

    def check(self) -> None:
        """Raise ConfigError if the key is invalid, or if a required package is not installed.

        The check does not import the package for the URL's protocol, such as s3fs.
        """
        protocol = self.url.partition("://")[0].rpartition("::")[2] if "://" in self.url else "file"
        s3_advice = "install geraft with its extra s3" if protocol in ("s3", "s3a") else ""
        if find_spec("fsspec") is None:
            raise ConfigError(
                f"a continuous backup needs the package fsspec: {s3_advice or 'run `pip install fsspec`'}"
            )
        from fsspec.registry import known_implementations, registry

        if protocol not in registry:
            if protocol not in known_implementations:
                raise ConfigError(f"a backup can't be written to {protocol}://, which fsspec does not know")
            path = known_implementations[protocol]["class"]
            package = "paramiko" if path.startswith("fsspec.implementations.sftp.") else path.partition(".")[0]
            if find_spec(package) is None:
                raise ConfigError(f"a backup to {protocol}:// needs the package {package}: {s3_advice or 'install it'}")
        if self.key_file:
            from geraft.security.at_rest import keys_in, seal

            next(seal((), keys_in(self.key_file), ""))
