"""Lazy imports of the classes and functions that depend on geraft.structures. Each name is imported at its first use as
an attribute of this module.

Django loads the cache backend, the middleware and the views for its checks, and so for almost every command. The
structures take longer to import than all other parts of geraft that such a command needs.
"""

from typing import TYPE_CHECKING

from geraft.common.lazy import lazy_exports
from geraft.threads.late_imports import late_import

NAMES_BY_MODULE = {
    "geraft.frameworks.fills": ["FillingCache", "FillReadingCache", "begin_fills", "send_fills"],
    "geraft.frameworks.site_cache": ["SiteCache", "log_too_large"],
    "geraft.structures": ["Cache", "Structures"],
    "geraft.structures.base.handle": ["without_stale_reads"],
    "geraft.structures.base.state": ["SECONDS_MAX"],
    "geraft_django.locks": ["CacheLock", "TimedLock", "ViewLock"],
}

if TYPE_CHECKING:
    from geraft.frameworks.fills import FillingCache as FillingCache
    from geraft.frameworks.fills import FillReadingCache as FillReadingCache
    from geraft.frameworks.fills import begin_fills as begin_fills
    from geraft.frameworks.fills import send_fills as send_fills
    from geraft.frameworks.site_cache import SiteCache as SiteCache
    from geraft.frameworks.site_cache import log_too_large as log_too_large
    from geraft.structures import Cache as Cache
    from geraft.structures import Structures as Structures
    from geraft.structures.base.handle import without_stale_reads as without_stale_reads
    from geraft.structures.base.state import SECONDS_MAX as SECONDS_MAX
    from geraft_django.locks import CacheLock as CacheLock
    from geraft_django.locks import TimedLock as TimedLock
    from geraft_django.locks import ViewLock as ViewLock
else:
    _load, __dir__ = lazy_exports(globals(), NAMES_BY_MODULE)
    __getattr__ = late_import()(_load)
