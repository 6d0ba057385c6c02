"""Runs a command through forked_commands.py, with the output of this process.

    python -IS forked.py NAME python|geraft ARGUMENT ...

It starts in a tenth of the time that geraft takes to load, as it imports almost nothing.
"""

import json
import os
import socket
import sys

_, name, program, *arguments = sys.argv
if program == "python" and not arguments[0].endswith(".py"):
    os.execvp(sys.executable, [sys.executable, *arguments])
with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as asked:
    asked.connect("\0" + name)
    words = arguments if program == "python" else [program, *arguments]
    socket.send_fds(asked, [json.dumps([words, dict(os.environ), os.getcwd()]).encode()], [1, 2])
    sys.exit(int(asked.recv(100)))
