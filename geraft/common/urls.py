"""Keeps the keys and passwords of URLs out of messages, tracebacks and reprs.

Users often leave the characters / ? # @ of a password unquoted, so no parser of URLs can find its end. All text up to
the last @ therefore counts as credentials, and so does the query.
"""

from __future__ import annotations

import re
import traceback
from typing import NoReturn, cast
from urllib.parse import quote, unquote

HIDDEN = "***"
_NEXT_IN_CHAIN = re.compile(r"(?:(?<=::)|(?<=;))(?=[\w+.-]+://)")
"""fsspec joins URLs with two colons, and Celery with a semicolon."""
_SCHEME = re.compile(r"\W?[\w+.-]+://")
_SCHEME_WITH_USER = re.compile(r"(s?ftp|ssh|smb|(web)?hdfs|abfss?|az|memory)://")
"""In these URLs the name before the password is that of a user or a container. In others it may be a key."""
_WORD = re.compile(r"[^\W_]+")


def without_secrets(url: str) -> str:
    """Return the form of a URL for messages. The URL may be invalid, a chain of URLs, or a path."""
    return "".join(_split(link)[0] for link in _NEXT_IN_CHAIN.split(url))


def has_secrets(url: str) -> bool:
    return without_secrets(url) != url


def scrubbed(text: str, url: str, *further_secrets: str) -> str:
    """Return the text of a library without the secrets of the URL.

    Libraries cut, quote and lower the parts of a URL, so each word of a secret is hidden by itself.
    """
    secrets = " ".join([*(_split(link)[1] for link in _NEXT_IN_CHAIN.split(url)), *further_secrets])
    if not secrets.strip():
        return text
    quoted = quote(secrets, safe=" ", errors="replace"), quote(secrets, errors="replace")
    words = set(_WORD.findall(" ".join([secrets, unquote(secrets), ascii(secrets), *quoted]).lower()))
    text = _WORD.sub(lambda word: HIDDEN if word[0].lower() in words else word[0], text)
    return re.sub(r"\*{3}\S*\*{3}", HIDDEN, text)  # The punctuation between the words is secret too.


def shows_secrets(error: BaseException, url: str) -> bool:
    """Whether the message of the error, or of one that is chained to it, has a part of the URL's secrets."""
    text = "".join(traceback.format_exception(error, limit=0))
    return scrubbed(text, url) != text


def raise_from(error: Exception, cause: BaseException, url: str) -> NoReturn:
    """Raise the error. Chain the library's exception to it only if the URL has no secrets."""
    if not has_secrets(url):
        raise error from cause
    try:
        raise error from None
    finally:
        error.__context__ = None  # `from None` only marks the context as hidden.


class _SecretUrl(str):
    __slots__ = ()

    def __repr__(self) -> str:
        return repr(without_secrets(self))


def with_safe_repr[T](url: T) -> T:
    """Return an equal value whose repr() shows no secrets, for the settings that debug pages list."""
    return cast(T, _SecretUrl(url)) if isinstance(url, str) and has_secrets(url) else url


def _split(link: str) -> tuple[str, str]:
    """Return the form for messages of one URL in a chain, and the text that this form leaves out."""
    scheme = match[0] if (match := _SCHEME.match(link)) else ""
    rest = link.removeprefix(scheme)
    if scheme in ("", "file://") and rest.startswith(("/", ".")):
        return link, ""
    credentials, _, place = rest.rpartition("@")
    if "?" in credentials:  # The text after the @ is either the host or a part of the query.
        return scheme + HIDDEN, rest
    name, colon, password = credentials.partition(":")
    if not credentials or rest.startswith("/") or (not colon and ("/" in name or not scheme)):
        shown, secret, place = "", "", rest  # An @ belongs to the path.
    elif _SCHEME_WITH_USER.fullmatch(scheme):
        shown, secret = f"{name}@", password
    else:
        shown, secret = f"{HIDDEN}@", credentials
    place, _, query = place.partition("?")
    return scheme + shown + place + (query and f"?{HIDDEN}"), f"{secret} {query}".strip()
