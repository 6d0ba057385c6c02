"""Source: the trailer of a reply about a database's version. It identifies the answering node, that node's last term
and the commit, so that a reader can detect local files from a diverged log (docs/internals/hazards.md, rule 48).
"""

from __future__ import annotations

import struct
from typing import NamedTuple

from geraft.pages.commands import NO_REPLY, REPLY, TOKEN_BYTES

WITH_SOURCE = b"\x01"
"""The body of a QUERY whose reply is to end with a Source."""
SOURCE = struct.Struct(f">Q{TOKEN_BYTES}s")


class Source(NamedTuple):
    """The origin of a reply: the answering node, its last term, and the commit of the reported version.

    term_began_us: the Unix time of the first entry of the last term in that node's log; 0 if it is unknown.
    token: that of the commit that made the reply's version.
    """

    term_began_us: int
    token: bytes
    node_id: str

    def encode(self) -> bytes:
        return SOURCE.pack(self.term_began_us, self.token) + self.node_id.encode()


def split_source(answer: bytes) -> tuple[bytes, Source]:
    """Split the answer to a QUERY into the encoded Reply and its Source. Raises ValueError."""
    id_at = REPLY.size + SOURCE.size
    if len(answer) < id_at:
        raise ValueError(NO_REPLY)
    term_began_us, token = SOURCE.unpack_from(answer, REPLY.size)
    return answer[: REPLY.size], Source(term_began_us, token, answer[id_at:].decode())
