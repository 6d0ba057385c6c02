"""Checks the certificate of a node or client: whether members accept it, when it expires, and who can read its key."""

from __future__ import annotations

import os
import ssl
from collections.abc import Iterator

from geraft.doctor.findings import Finding
from geraft.security.identity import InvalidIdentity
from geraft.security.tls import DAY, WARNED_SECONDS, Tls, tls_error_reason


def check(tls: Tls, now: float) -> Iterator[Finding]:
    """Yield the problems of these credentials. now: Unix time in seconds."""
    if tls.is_from_secret:
        return  # they have no files, and do not expire
    path = tls.certificate_path
    for secret in tls.secret_paths:
        if os.path.exists(secret) and os.stat(secret).st_mode & 0o077:
            message = f"other users of this machine can read {secret}"
            yield Finding("certificate", message, f"chmod 600 {secret}", serious=False)
    try:
        days = (tls.credentials.expires_at - now) / DAY
    except ssl.SSLCertVerificationError as error:
        if "purpose" not in tls_error_reason(error):  # a client certificate is not valid for servers
            yield Finding(
                "certificate",
                f"the other members would reject {path}: {tls_error_reason(error)}",
                "create a new one with `geraft certs member`, signed by the authority in their ca.crt",
            )
        return
    except ssl.SSLError, InvalidIdentity:
        return  # a token, which only a node can check
    if days < WARNED_SECONDS / DAY:
        yield Finding(
            "certificate",
            f"{path} expires in {days:.0f} days",
            "replace it by a new one: the node loads it within seconds",
            serious=days < 3,
        )
