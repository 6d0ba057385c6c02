"""Reading values from environment variables and command lines, where users often leave quotes and spaces.

Besides the variables of sites (geraft.sites.SiteSettings) and those of plugins, geraft reads these:

- GERAFT_SECRET: The secret of the cluster, as `geraft secret` prints it. While you change the secret, write `NEW,OLD`.
- GERAFT_SECRET_FILE: The path of a file that contains the secret. Set either this variable or GERAFT_SECRET, not both.
- GERAFT_PLAIN: Whether a node with a secret still uses connections without TLS: `refuse` (the default), `accept` or
  `dial`. You need it only while you enable TLS in a running cluster (docs/operations/security.md). With `accept`, the
  node accepts unencrypted connections. With `dial`, the node also leaves its outgoing connections to other members
  unencrypted. Both values give full access to anyone who reaches the node.
- GERAFT_PLUGINS_OFF: Installed plugins that geraft must not load: names separated by commas, such as `web,audit`, or
  `all`.
- GERAFT_SEEDS: The default of --seeds: addresses of one or more members, separated by commas.
- GERAFT_TLS_DIR: The default of --tls-dir: the directory that holds your certificate or token.
- GERAFT_BACKUP_KEY_FILE: The default of --key-file: the file with the key of encrypted backups.
- GERAFT_DIRECTORY: The data directory of a site. Commands act on that site (docs/operations/set-up.md), and geraft-jobs
  stores its tasks in that node.
- GERAFT_ACCEPT_EDITS: The name of your replicated class, if its calls that release 0.8.0 or an earlier one has logged
  may run again (docs/operations/upgrades.md).
- GERAFT_LEAVE_OUT: Makes a node skip a command that no node can apply
  (docs/operations/troubleshooting.md#an-entry-that-no-node-can-apply). Set it on all nodes.
"""

from __future__ import annotations

import math
import os
import re
from collections.abc import Callable

from geraft.errors import ConfigError

QUOTES = ('""', "''", "\u201c\u201d")
SIZE_UNITS = {"b": 1, "kb": 10**3, "mb": 10**6, "gb": 10**9, "tb": 10**12}
SIZE_UNITS |= {"kib": 2**10, "mib": 2**20, "gib": 2**30, "tib": 2**40}


def typed(text: str) -> str:
    """Remove what environment files leave around a value: quotes, spaces, a carriage return, a byte-order mark."""
    text = text.strip().strip("\ufeff").strip()
    return text[1:-1].strip() if len(text) > 1 and text[0] + text[-1] in QUOTES else text


def typed_path(text: str) -> str:
    """Strip quotes and spaces from a path, and expand ~. Raises ValueError for an unexpanded variable or an unpaired
    quote.

    If a file or directory has exactly the given text as its path, the text is returned unchanged. The reason is that an
    existing data directory may have a path that contains the quotes, spaces or ~ literally.
    """
    if os.path.lexists(text):
        return text
    path = os.path.expanduser(typed(text))
    if path[:1] in ("~", "$") or "${" in path or {path[:1], path[-1:]} & set("".join(QUOTES)):
        raise ValueError(f"{text!r} has an unexpanded variable, or a quote at one end only: write the whole path")
    return path


def typed_size(name: str, text: str) -> int:
    """Parse a number of bytes, such as 4096, 256MiB or "1.5 GB". Raises ConfigError, which names the setting.

    Rejects 256M and 1.000 MB, which have two meanings each.
    """
    from fractions import Fraction

    found = re.fullmatch(r"(\d[\d_]{0,24}(?:\.\d\d?)?|0\.\d{1,20})\s*([a-z]*)", typed(text).lower())
    unit = found and SIZE_UNITS.get(found[2] or "b")
    if not found or not unit or (unit == 1 and "." in found[1]):
        raise ConfigError(f"{name} must be a number of bytes such as 4096, 256MiB or 1.5GB, not {text!r}")
    return math.ceil(Fraction(found[1].replace("_", "")) * unit)


def from_environment[Value](name: str, read: Callable[[str], Value], default: Value, what: str) -> Value:
    """Parse an environment variable with `read`; return the default if it is unset or empty.

    Raises ConfigError, with the variable's name and value, if `read` raises ValueError.

    what: a description of the expected value, for the error message about an invalid value.
    """
    text = typed(os.environ.get(name, ""))
    if not text:
        return default
    try:
        return read(text)
    except ValueError:
        raise ConfigError(f"{name} must be {what}, not {text!r}") from None


def whole_number(least: int, most: int) -> Callable[[str], int]:
    """Return a parser for from_environment that accepts whole numbers from least to most."""

    def read(text: str) -> int:
        if not least <= int(text) <= most:
            raise ValueError
        return int(text)

    return read
