"""Settings of the site that all these tests share, as Django allows one set of settings in a process."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

MISSING = "make .venv/dev installs it"
SETTINGS: dict[str, Any] = {
    "SECRET_KEY": "a key for tests",
    "ALLOWED_HOSTS": ["*"],
    "ROOT_URLCONF": "django_site",
    "INSTALLED_APPS": ["django.contrib.sessions", "geraft_django"],
    "MIDDLEWARE": [
        "geraft_django.middleware.GeraftMiddleware",
        "django.contrib.sessions.middleware.SessionMiddleware",
    ],
    "GERAFT": {"DIRECTORY": "/nowhere/n1", "ID": "n1", "MEMBERS": {"n1": "127.0.0.1:7001"}},
    "CACHES": {
        "default": {"BACKEND": "geraft_django.cache.GeraftCache"},
        "small": {"BACKEND": "geraft_django.cache.GeraftCache", "LOCATION": "small", "OPTIONS": {"MAX_ENTRIES": 3}},
    },
    "SESSION_ENGINE": "geraft_django.sessions",
}

try:
    import django
    from django.conf import settings
    from geraft_django import during_tests
except ImportError:  # each test file reports that it is skipped
    pass
else:
    during_tests.RUNNER_MODULES = ()  # these tests share their process with others, and most need real nodes
    if not settings.configured:
        settings.configure(**SETTINGS)
        django.setup()


@pytest.fixture
def cluster() -> Iterator[Any]:
    """The cluster in memory that the site uses."""
    from geraft_django.test import GeraftTestMixin

    from geraft.testing.memory import MemoryCluster

    with GeraftTestMixin.cluster_in_memory() as cluster:
        assert isinstance(cluster, MemoryCluster)
        yield cluster
