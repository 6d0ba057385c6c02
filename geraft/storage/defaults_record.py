"""The file beside a log (log.db.defaults) with the defaults that the node has given to added dataclass fields.

A store without a path has no such file. The log gets the same defaults, but only after their first use.
"""

from __future__ import annotations

import json
from pathlib import Path

from geraft.files import close_now, new_file, write_all


def read_defaults(store_path: str) -> dict[str, bytes]:
    """Return the encoded defaults by "type.field"; none if the file is missing or damaged. Raises OSError."""
    try:
        found = json.loads(Path(f"{store_path}.defaults").read_bytes()) if store_path else {}
        return {key: bytes.fromhex(packed) for key, packed in found.items()}
    except FileNotFoundError, ValueError, TypeError, AttributeError:
        return {}


def write_defaults(store_path: str, defaults: dict[str, bytes]) -> None:
    """Replace the file durably. The caller must hold the store's lock. Raises OSError."""
    if store_path:
        with new_file(f"{store_path}.defaults", f"{store_path}.defaults.new") as descriptor:
            write_all(descriptor, [json.dumps({key: one.hex() for key, one in defaults.items()}).encode()], 0)
        close_now(descriptor)
