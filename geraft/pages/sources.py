"""Source: the trailer of a reply about a database's version. It identifies the answering node, that node's last term
and the commit, so that a reader can detect local files from a diverged log (docs/internals/hazards.md, rule 48).

A running process of 0.5.0 may import this module, so it uses only names that 0.5.0 has.
"""

from __future__ import annotations

import struct
from typing import NamedTuple

from geraft.pages.commands import REPLY, TOKEN_BYTES
from geraft.pb import geraft_pb2 as pb

WITH_SOURCE = b"\x01"
"""The body of a QUERY whose reply is to end with a Source. Releases before 0.8.0 ignore it."""
SOURCE = struct.Struct(f">Q{TOKEN_BYTES}s")
NAMES_TERM = "term_began_us" in pb.LeaseRep.DESCRIPTOR.fields_by_name
"""Whether the grant of a write lease can name the start of its term. False in a running process of 0.5.0."""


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


def split_source(answer: bytes) -> tuple[bytes, Source | None]:
    """Split the answer to a QUERY into the encoded Reply and its Source, if it has one. Raises ValueError."""
    id_at = REPLY.size + SOURCE.size
    if len(answer) < id_at:
        return answer, None
    term_began_us, token = SOURCE.unpack_from(answer, REPLY.size)
    return answer[: REPLY.size], Source(term_began_us, token, answer[id_at:].decode())
