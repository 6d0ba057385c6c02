"""A client that sends as much as the node accepts, and reads no answer: flood.py ADDRESS CREDENTIALS KIND.

It sends prepared frames, at a low priority where there are too few processors, as if it had its own machine. Prints a
line once it floods.
"""

import os
import socket
import ssl
import sys
import threading
import time

from geraft.kv import commands
from geraft.names import split_address
from geraft.pb import geraft_pb2 as pb
from geraft.transport.protocol.frames import PREFACE, frame

address, credentials, kind = sys.argv[1:]
CONNECTIONS = 16
LARGEST = 256 * 1024 * 1024


def calls(kind: pb.CallKind, messages: list[bytes]) -> bytes:
    items = [pb.CallItem(number=number, kind=kind, message=each) for number, each in enumerate(messages, 1)]
    return frame(pb.ITEM_KIND_CALL_REQ, pb.CallReq(calls=items).SerializeToString())


MANY = calls(pb.CALL_KIND_APPLY, [commands.put(f"flood/{number}", b"x") for number in range(1000)])
SENT = {
    "calls": MANY,
    "values": calls(pb.CALL_KIND_APPLY, [commands.put("flood/large", bytes(1024 * 1024))]),
    "reads": calls(pb.CALL_KIND_READ, [commands.list_pairs("flood/")] * 1000),
    "connections": b"",
}[kind]
HELLO = pb.CallerHelloReq(message_bytes_max=LARGEST).SerializeToString()
context = ssl.create_default_context(cafile=f"{credentials}/ca.crt")
context.check_hostname = False
context.load_cert_chain(f"{credentials}/tls.crt", f"{credentials}/tls.key")


def discard(sock: ssl.SSLSocket) -> None:
    try:
        while sock.recv(1024 * 1024):
            pass
    except OSError:
        pass


def connect() -> ssl.SSLSocket:
    sock = context.wrap_socket(socket.create_connection(split_address(address), 60))
    sock.sendall(PREFACE + frame(pb.ITEM_KIND_CALLER_HELLO_REQ, HELLO))
    return sock


def run() -> None:
    while True:
        try:
            with connect() as sock:
                if SENT:
                    threading.Thread(target=discard, args=(sock,), daemon=True).start()
                while SENT:
                    sock.sendall(SENT)
        except OSError:
            time.sleep(0.001)


os.nice(10)
first = connect()
first.sendall(MANY)
first.recv(1)
for _ in range(CONNECTIONS):
    threading.Thread(target=run, daemon=True).start()
print("floods", flush=True)
sys.stdin.read()
os._exit(0)
