"""A guard against a node that consists of the modules of two releases. Importing this module raises NodeStopped in a
process that was started with a release before 0.6.0.

Those releases lack kept_sources.py. If such a process first opens its node after an upgrade, as a new worker of
`gunicorn --preload` does, it would build the node from the modules of two releases. So the modules with which a node
or a site begins import this one first.
"""

from geraft.common.versions import __version__
from geraft.errors import NodeStopped

if __version__.startswith(("0.1.", "0.2.", "0.3.", "0.4.", "0.5.")):
    raise NodeStopped(
        f"this process has loaded geraft {__version__}, and can't load a site or open a node because a later release"
        " has been installed since: restart the process, and its master if it has one. A reload of"
        " `gunicorn --preload` is not enough"
    )
