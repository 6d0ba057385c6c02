"""Reading of key files that editors have saved: in other encodings, with a byte-order mark, with comments."""

from __future__ import annotations

import codecs
import re

_MARKS = (
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)
_BLOCK = re.compile(r"-----BEGIN ([^-\n]*)-----.*?-----END \1-----", re.DOTALL)


def text_of(content: bytes) -> str:
    """Decode a file in UTF-8, UTF-16 or a Windows encoding, with or without a byte-order mark. Keys are ASCII, so
    comments in an unknown encoding may be decoded wrongly."""
    for mark, encoding in _MARKS:
        if content.startswith(mark):
            return content[len(mark) :].decode(encoding, "replace")
    if b"\0" in content[:2]:  # UTF-16 without a mark: every other byte of ASCII is 0
        return content.decode("utf-16-be" if content[:1] == b"\0" else "utf-16-le", "replace")
    return content.decode("utf-8", "replace")


def pem_in(content: bytes, kind: str) -> bytes:
    """Return the blocks of a PEM file, without the text around them. Raises ValueError.

    kind: the required type, such as CERTIFICATE or PRIVATE KEY. The label of at least one block must end with it.
    """
    blocks = list(_BLOCK.finditer(text_of(content)))
    if not any(block[1].endswith(kind) for block in blocks):
        raise ValueError(f"it has no block from -----BEGIN {kind}----- to -----END {kind}-----")
    pem = "".join(f"{line.strip()}\n" for block in blocks for line in block[0].splitlines())
    if not pem.isascii():
        raise ValueError(f"its {kind} has characters that are not ASCII")
    return pem.encode()
