"""Recognises a site by its sessions, because releases up to 0.8.0 have stored these without a record of the site."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from operator import itemgetter

from geraft.security.signed_pickles import BadSignature, SignedPickles, place_of
from geraft.structures import Structures
from geraft.structures.base.pages import read_pages

NAME, SALT = "django cache sessions", "geraft_django.cache"
"""The cache of the sessions in those releases, and the salt of their signatures."""


def has_signed_session(store: Structures, secret_keys: list[str]) -> bool:
    """Return whether one of the keys has signed a stored session. It may read all sessions."""
    pickles, latest = SignedPickles(SALT, secret_keys), store.with_options(consistency="linearizable")
    for key, data in read_pages(partial(latest.cache_page, NAME), itemgetter(0)):
        with suppress(BadSignature):
            pickles.loads(place_of(NAME, key), data)
            return True
    return False
