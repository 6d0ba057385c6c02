"""Prints the items of a feed, a line with index and call for each, until its input ends.

feeder.py DIRECTORY ID MEMBERS [SETTING=VALUE...]

It sometimes stores its position at once, so that no item is repeated. When it has to start over, it prints a line with
"state", the index, and all names in the state.
"""

from __future__ import annotations

import sys
import threading
from contextlib import suppress

from opener import open_tally

from geraft.errors import NothingHappened, OutcomeUnknown
from geraft.feeds import Compacted
from geraft.objects import method_calls

if __name__ == "__main__":
    directory, id, members, *settings = sys.argv[1:]
    with open_tally(directory, id, members, settings) as tally, tally.node.feed("tally") as feed:
        threading.Thread(target=lambda: (sys.stdin.read(), feed.close()), daemon=True).start()
        for item in feed:
            if isinstance(item, Compacted):
                print("state", item.index, *tally.with_options(timeout_seconds=60.0).names(), flush=True)
                continue
            for call in method_calls(item.command):
                print(item.index, *call.arguments, flush=True)
            if item.index % 5 == 0:
                with suppress(NothingHappened, OutcomeUnknown):
                    feed.acknowledge()
