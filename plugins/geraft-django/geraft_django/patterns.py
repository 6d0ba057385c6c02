"""KeyPattern: the glob patterns of Redis, for cache.keys and cache.delete_pattern."""

from __future__ import annotations

import re

_PARTS = re.compile(
    rb"""
      (?P<star> \*+ )
    | (?P<any> \? )
    | \[ (?P<negated> \^? ) (?P<choices> (?: \\. | [^\]]-. | [^\]] )*+ ) \]?
    | \\? (?P<literal> . )
    """,
    re.VERBOSE | re.DOTALL,
)
_CHOICES = re.compile(rb"\\(.)|(.)-(.)|(.)", re.DOTALL)


class KeyPattern:
    """A glob pattern with *, ?, [abc], [a-c] and [^abc]. A backslash escapes the next character.

    As in Redis, every text is a valid pattern, and ? and [...] match one byte of UTF-8. A match takes O(key length *
    pattern length) time at most.
    """

    def __init__(self, pattern: str) -> None:
        prefix, is_literal = b"", True
        runs = [b""]  # regular expressions for the text between the stars
        for part in _PARTS.finditer(_bytes_of(pattern)):
            is_literal = is_literal and part["literal"] is not None
            if is_literal:
                prefix += part["literal"]
            if part["star"]:
                runs.append(b"")
            else:
                runs[-1] += _expression_of(part)
        self.prefix = prefix.decode(errors="surrogatepass")
        """The beginning that all matching keys have."""
        # The first occurrence of a run is as good as any later one, so an atomic group never has to backtrack.
        middle = b"".join(b"(?>.*?%b)" % run for run in runs[1:-1])
        self._expression = re.compile(runs[0] + middle + (b".*" + runs[-1] if len(runs) > 1 else b""), re.DOTALL)

    def matches(self, key: str) -> bool:
        return self._expression.fullmatch(_bytes_of(key)) is not None


def escaped(text: str) -> str:
    """Return the pattern that matches only this text."""
    return re.sub(r"[*?[\\]", r"\\\g<0>", text)


def _expression_of(part: re.Match[bytes]) -> bytes:
    """Translate one single-byte element of a glob pattern, such as ? or [a-c], to a regular expression."""
    if part["any"]:
        return b"."
    if part["literal"] is not None:
        return re.escape(part["literal"])
    ranges = b""
    for choice in _CHOICES.findall(part["choices"]):
        ends = b"".join(choice)
        ranges += rb"\x%02x-\x%02x" % (min(ends), max(ends))
    if not ranges:
        return b"." if part["negated"] else b"(?!)"
    return b"[%b%b]" % (part["negated"], ranges)


def _bytes_of(text: str) -> bytes:
    return text.encode(errors="surrogatepass")
