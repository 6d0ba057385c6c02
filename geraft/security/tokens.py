"""Tokens: random secrets for clients without a certificate. A node stores only their digests.

Each line of a token file has the SHA-256 in hexadecimal, the role, the time of expiry in seconds since 1970, and the
name.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterable
from hashlib import sha256
from hmac import compare_digest
from secrets import token_urlsafe
from typing import NamedTuple

from geraft.security.identity import CLIENT_ROLES, SecurityRole
from geraft.security.text_files import text_of


class ClientToken(NamedTuple):
    """A token as a node stores it.

    digest: the SHA-256 of the token's secret, in hexadecimal.
    """

    digest: str
    role: SecurityRole
    ends_at: float
    name: str


def new_token() -> str:
    """Create a random secret."""
    return f"geraft_{token_urlsafe(32)}"


def digest_of(word: str) -> str:
    return sha256(word.encode()).hexdigest()


def read_tokens(text: str) -> tuple[ClientToken, ...]:
    """Parse a token file. Raises ValueError with the number of the invalid line."""
    found = []
    for number, line in enumerate(text.splitlines(), 1):
        words = line.split()
        if not words or words[0].startswith("#"):
            continue
        try:
            digest, role, ends_at, name = words
            if len(bytes.fromhex(digest)) != sha256().digest_size:
                raise ValueError
            found.append(ClientToken(digest.lower(), CLIENT_ROLES[role], float(ends_at), name))
        except ValueError, KeyError:
            raise ValueError(f"line {number} of the tokens is not of the form SHA256 ROLE END NAME") from None
    return tuple(found)


def read_token(content: bytes) -> str:
    """Read the secret from a client's token file. Raises ValueError, whose message never contains the secret."""
    word = text_of(content).strip()
    if content and re.fullmatch("[!-~]+", word) is None:
        raise ValueError("the file `token` must contain one word of printable ASCII")
    return word


def write_tokens(tokens: Iterable[ClientToken]) -> str:
    """Format a token file."""
    return "".join(f"{each.digest} {each.role.word} {each.ends_at:.0f} {each.name}\n" for each in tokens)


def valid_token(tokens: Iterable[ClientToken], digest: str) -> ClientToken | None:
    """Find an unexpired token by its digest, in constant time."""
    found = None
    for token in tokens:
        if compare_digest(token.digest, digest):
            found = token
    return found if found is not None and found.ends_at > time.time() else None
