"""geraft in a Django site: models, cache, sessions, locks and replicated state in the processes of the site itself.

    INSTALLED_APPS = [..., "geraft_django"]
    GERAFT = {"ROLE": "spawn"}  # the variable GERAFT_DIRECTORY names the data directory

    from geraft_django import store

    store().dict("accounts")["ann"] = 500

opened         store: the object that the site's processes share, opened at its first use in each of them
serving        whether this process has begun a request
late           the names that need the structures, imported at their first use
conf           the setting GERAFT
checks         errors in the settings, for manage.py check
options        wrong options of caches and task backends, which stop the site at its start
db             the database backend
cache          GeraftCache
fills          the settings that decide which fills of caches wait in their request
locks          the locks of the cache, and LockError
patterns       the glob patterns of cache.keys and cache.delete_pattern
sessions       SessionStore, the session engine
older_sessions recognises a site by the sessions that earlier releases have stored
storage        GeraftStorage for uploaded files, and the view that serves them
middleware     responses for errors
signals        signals of geraft as Django signals
urls           a health check for this node
tasks          GeraftTasks, a backend for the tasks of Django 6
test           GeraftTestMixin: a cluster in memory, rolled back after each test
during_tests   the cluster in memory for tests without that mixin
runner_starts  notices that a script starts pytest or unittest
own_databases  the names of the site's databases, as defaults for its commands
management     manage.py geraft, geraft_worker, geraft_import_media and geraft_export_media
"""

from geraft.threads.late_imports import late_import as _late_import
from geraft_django import serving as _serving  # noqa: F401

TYPE_CHECKING = False
if TYPE_CHECKING:
    from geraft_django.opened import store

__all__ = ["store"]

if not TYPE_CHECKING:
    from geraft.common.lazy import lazy_exports

    _load, __dir__ = lazy_exports(globals(), {"geraft_django.opened": ["store"]})
    __getattr__ = _late_import()(_load)
