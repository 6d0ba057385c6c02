"""Runs `manage.py geraft` or `flask geraft` while the site is still loading, if the site's own code is about to open
the node.

A framework loads a site before it runs a command, and many sites query while they load. Before `restore`, such a
query would create a new cluster in the empty directory. Before `recover`, it would wait for a majority that is lost.

The commands of plugins, such as `worker`, always get the whole site. So do all commands of a Flask extension that has
a prefix other than GERAFT.
"""

from __future__ import annotations

import sys
import threading
import traceback
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from typing import NoReturn

from geraft.errors import GeraftError, NodeStopped
from geraft.sites import Site

VERBS_OF_DATA = ("backup", "data", "feed", "access")
"""The verbs that reach the data only through a running node, and start none themselves."""


class EarlyCommand:
    """A command that runs once: when the loading site first opens its node, or else after the site is loaded.

    Create it in the thread that loads the site, and add `before_open` to geraft.sites.BEFORE_OPEN. The command runs
    within the site's call, because an aborted import would drop the module that defines the site's class.

    setting_format: that of the Site for which the command runs. Other nodes open as usual.
    arguments: the command line, which begins with the verb.
    run: a function that runs the command for the Site.
    """

    def __init__(self, setting_format: str, arguments: Sequence[str], run: Callable[[Site], object]) -> None:
        self._setting_format = setting_format
        self._needs_data = bool(arguments) and arguments[0] in VERBS_OF_DATA
        self._run = run
        self._thread = threading.current_thread()
        self._has_begun = False
        self._exit: SystemExit | None = None

    def before_open(self, site: Site) -> None:
        """Run the command, and end the loading with SystemExit. Raises NodeStopped in the site's other threads."""
        if site.setting_format != self._setting_format:
            return
        if threading.current_thread() not in (self._thread, threading.main_thread()):
            raise NodeStopped("this process runs a command of geraft, so the site's threads can't use the node")
        is_opened_by_command = self._has_begun and self._exit is None
        if not is_opened_by_command:
            self.finish(lambda: self._run_early(site))

    def _run_early(self, site: Site) -> None:
        """Run the command. If it needs the data of a site on one machine, open the existing node as the site would."""
        needs_node = self._needs_data and len(site.members or ()) <= 1 and not site.join
        with site.open() if needs_node and site.has_store() else nullcontext():
            self._run(site)

    def finish(self, run: Callable[[], object]) -> NoReturn:
        """Call `run` as the command unless the command has run, and raise SystemExit with its status.

        Call this after the site is loaded, too: the site may have opened no node, or have caught the SystemExit.
        """
        if self._exit is None:
            self._has_begun = True
            try:
                run()
                self._exit = SystemExit(0)
            except SystemExit as exit:
                self._exit = exit
            except GeraftError as error:
                self._exit = SystemExit(f"geraft: {error}")
            except Exception:  # the site must not take this for an error of its query
                traceback.print_exc()
                self._exit = SystemExit(1)
        sys.exit(self._exit.code)
