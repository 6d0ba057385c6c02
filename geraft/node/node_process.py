"""The script of a node process (spawning.py) and of a backup process. Its argument is only for lists of processes.

It imports geraft only after it has the search path of the launching process, which may differ from the interpreter's.
"""

import os
import pickle
import sys

if __name__ == "__main__":
    if os.fork():
        os._exit(0)  # the launching process has no child to reap later
    os.setsid()
    os.closerange(4, max(map(int, os.listdir("/dev/fd"))) + 1)  # such as the listening sockets of a web server
    os.set_blocking(0, True)
    sys.path[:] = pickle.load(sys.stdin.buffer)
    pickle.load(sys.stdin.buffer)()
