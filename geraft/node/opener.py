"""Fingerprints (short hashes) of the settings, backup location and site keys with which a process calls geraft.open.
Processes and machines compare them to detect differing settings, and never publish the values themselves."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from geraft.backups.settings import ContinuousBackup
from geraft.common.urls import without_secrets

NO_BACKUP = "none"
FINGERPRINT_DIGITS = 12


class Opener(NamedTuple):
    """The origin of a call of geraft.open.

    kind: "site" for Django and Flask, "url" for a database URL or a broker URL, and "" for any other program.
    settings: a fingerprint of the settings that the node would get.
    site_keys: the result of mark_site_keys().
    """

    kind: str = ""
    settings: str = ""
    site_keys: Sequence[str] = ()


def fingerprint(*values: object) -> str:
    return hashlib.sha256(ascii(values).encode()).hexdigest()[:FINGERPRINT_DIGITS]


def backup_id_of(backup: ContinuousBackup | None) -> str:
    """Return the value of NodeStatus.backup_id. It depends on the place of the backup, and not on its credentials."""
    if backup is None:
        return NO_BACKUP
    return fingerprint(without_secrets(backup.url).removeprefix("file://").rstrip("/"))


def misses_backup(status: Mapping[str, Any], backup_id: str) -> bool:
    """Return whether the node with these fields of NodeStatus does not make the backup with this id.

    A node that reports no id passes if the cluster has any backup. It belongs to `geraft serve`, whose cluster is
    saved by `geraft backup --follow`.
    """
    if made_id := status.get("backup_id"):
        return bool(made_id != backup_id)
    return not (status.get("backup_age_seconds") or status.get("backup_error"))


def mark_site_keys(site: str, secret_keys: Iterable[object]) -> tuple[str, ...]:
    """Return the entries of NodeStatus.site_keys for a site's present and earlier secret keys.

    site: a name that is equal in all processes of the site.
    """
    keys = [key if isinstance(key, bytes) else str(key).encode(errors="backslashreplace") for key in secret_keys]
    return tuple(f"{fingerprint('site key', key)} {site!a}" for key in keys if key)
