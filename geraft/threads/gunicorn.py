"""A workaround for `gunicorn --preload` with gevent: keeps the master process from blocking its event loop (the user
hub) while it waits for signals. A node in the master needs that loop to apply entries.
"""

from __future__ import annotations

import sys
from _queue import SimpleQueue
from traceback import walk_stack

import gevent.queue

from geraft.common.private_names import report_missing


def keep_hub_of_master_running() -> None:
    """If gunicorn's master is loading the caller's site, make the master wait for signals without blocking its hub.

    The master creates its queue of signals before `--preload` imports the site. If only the site patches the process,
    that queue is a native one, so the master's node would never apply an entry. This function gives the master the
    queue that it has when gunicorn.conf.py patches. The master has no signal handlers yet, so the queue is empty.
    """
    if "gunicorn.arbiter" not in sys.modules:
        return
    for frame, _ in walk_stack(sys._getframe()):
        if frame.f_code.co_qualname == "Arbiter.__init__":
            master = frame.f_locals.get("self")
            if master is None or not hasattr(master, "SIG_QUEUE"):
                report_missing(
                    "gunicorn.arbiter.Arbiter.SIG_QUEUE",
                    "a node in the master may apply no entries, unless gunicorn.conf.py does the monkey-patching",
                )
            elif isinstance(master.SIG_QUEUE, SimpleQueue):
                master.SIG_QUEUE = gevent.queue.SimpleQueue()
