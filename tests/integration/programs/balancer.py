"""Replaces nginx where it is not installed: sends each request to the next server, or to the one after it if that is
down.

Reads nginx.conf in the current directory. Arguments are those of nginx, of which only `-s stop` has an effect.
"""

from __future__ import annotations

import http.client
import itertools
import os
import re
import signal
import subprocess
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

PID = Path("nginx.pid")
OF_A_CONNECTION = ("connection", "content-length", "date", "server", "transfer-encoding")
"""Headers of a response that are not forwarded."""


class Balancer(BaseHTTPRequestHandler):
    servers = itertools.cycle(["127.0.0.1:8000"])
    hidden: tuple[str, ...] = ()
    """Patterns of the paths that get the status 404."""

    def do_GET(self) -> None:
        if any(re.search(pattern, self.path) for pattern in self.hidden):
            self.send_error(404)
            return
        sent = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        for _ in range(3):
            server = http.client.HTTPConnection(next(self.servers), timeout=100)
            try:
                server.connect()
            except OSError:
                continue
            server.request(self.command, self.path, sent, dict(self.headers))
            answer = server.getresponse()
            body = answer.read()
            self.send_response(answer.status)
            for name, value in answer.getheaders():
                if name.lower() not in OF_A_CONNECTION:
                    self.send_header(name, value)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)
            return
        self.send_error(502)

    do_POST = do_GET


def main() -> None:
    if sys.argv[-1] == "stop":
        os.kill(int(PID.read_text()), signal.SIGTERM)
    elif sys.argv[-1] != "serve":
        with open("nginx.log", "w") as log:
            command = [sys.executable, __file__, "serve"]
            serving = subprocess.Popen(command, start_new_session=True, stdout=log, stderr=log)
        PID.write_text(str(serving.pid))
    else:
        settings = Path("nginx.conf").read_text()
        Balancer.servers = itertools.cycle(re.findall(r"server ([\d.:]+) ", settings))
        Balancer.hidden = tuple(re.findall(r"location ~ (\S+) {\s+return 404;", settings))
        host, port = re.findall(r"listen ([\d.]+):(\d+);", settings)[0]
        ThreadingHTTPServer((host, int(port)), Balancer).serve_forever()


if __name__ == "__main__":
    main()
