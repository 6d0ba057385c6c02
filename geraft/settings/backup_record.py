"""Passes the key file and the retention of a site's backup to processes that do not load the site's code.

A site may have BACKUP_URL in a variable, and the other settings of the backup in its code. With the variables alone, a
process could not continue an encrypted backup, and would delete backups that the site keeps.
"""

from __future__ import annotations

import json
import os
from contextlib import suppress
from dataclasses import replace

from geraft.backups.settings import KEEP_DAYS_MAX, ContinuousBackup
from geraft.common import this_process
from geraft.errors import ConfigError
from geraft.files import new_file, open_file, write_all
from geraft.settings.reader import site_variables

RECORD_NAME = "backup-settings"


def record_backup(directory: str, backup: ContinuousBackup) -> None:
    """Store the path of the key file and the retention in the data directory, unless they are stored already.

    A command or a script may lack variables of the site. It neither drops the key nor shortens the retention.
    """
    recorded = None
    with suppress(ConfigError):
        recorded = _read(directory, backup)
    if recorded is not None and this_process.seconds_until_lasting() > 0:
        backup = _merge(backup, recorded)
    if recorded == backup:
        return
    path = os.path.abspath(os.path.join(directory, RECORD_NAME))
    content = json.dumps({"key_file": backup.key_file, "keep_days": backup.keep_days}).encode()
    with suppress(OSError):  # a full disk must not stop the site
        with new_file(path, f"{path}.{os.urandom(4).hex()}") as descriptor:
            write_all(descriptor, [content], 0)
        os.close(descriptor)


def with_recorded_settings(directory: str, backup: ContinuousBackup) -> ContinuousBackup:
    """Return the backup with the site's key file if it has none, and with the longer retention. Raises ConfigError.

    The record may be missing or outdated, so only an explicit variable lets the backup delete files.
    """
    backup = _merge(backup, _read(directory, backup) or backup)
    keep_days = backup.keep_days if "BACKUP_KEEP_DAYS" in site_variables() else KEEP_DAYS_MAX
    return replace(backup, keep_days=keep_days)


def _merge(backup: ContinuousBackup, recorded: ContinuousBackup) -> ContinuousBackup:
    keep_days = max(backup.keep_days, recorded.keep_days)
    return replace(backup, key_file=backup.key_file or recorded.key_file, keep_days=keep_days)


def _read(directory: str, backup: ContinuousBackup) -> ContinuousBackup | None:
    path = os.path.join(directory, RECORD_NAME)
    try:
        with open(open_file(path, os.O_RDONLY), "rb") as file:
            fields = json.load(file)
        return replace(backup, key_file=fields["key_file"], keep_days=fields["keep_days"])
    except FileNotFoundError:
        return None
    except (OSError, ValueError, TypeError, KeyError) as error:
        raise ConfigError(f"{path} can't be read ({error}): start the site, which writes it again") from None
