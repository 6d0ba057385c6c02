"""Runs a node, or calls one, with the sockets of another user. Needs root.

python other_user.py UID call ADDRESS
python other_user.py UID node|host ID MEMBERS_AS_JSON
"""

import ctypes
import json
import logging
import os
import signal
import struct
import sys
import urllib.error
import urllib.request

KEEP_CAPABILITIES, CAPABILITIES_VERSION, READ_ANY_FILE = 8, 0x20080522, 1 << 2


def become(user):
    """Change the user, but keep the right to read files, because Python may be installed in root's home."""
    libc = ctypes.CDLL(None)
    assert libc.prctl(KEEP_CAPABILITIES, 1, 0, 0, 0) == 0
    os.setuid(user)
    capabilities = struct.pack("6I", READ_ANY_FILE, READ_ANY_FILE, 0, 0, 0, 0)
    assert libc.capset(struct.pack("Ii", CAPABILITIES_VERSION, 0), capabilities) == 0


def call(address):
    import grpc
    from grpc_health.v1 import health_pb2, health_pb2_grpc

    from geraft import Client
    from geraft.errors import AccessDenied
    from geraft.kv import put
    from geraft.pb import geraft_pb2 as pb
    from geraft.pb.geraft_pb2_grpc import RaftStub

    group = os.environ.get("GROUP", "")
    metadata = [("geraft-group", group)] if group else []

    def get(path):
        try:
            return urllib.request.urlopen(f"http://{address}{path}", timeout=60).status
        except urllib.error.HTTPError as error:
            if error.code == 403:
                raise AccessDenied(error.read().decode()) from None
            return error.code

    def outcome(function):
        try:
            function()
        except (AccessDenied, grpc.RpcError) as error:
            return "refused" if "run this process as that user" in str(error) else str(error)
        return "served"

    # A refusal that took until the time limit of the client would exceed that of the test.
    with Client([address], 600, group=group) as client, grpc.insecure_channel(address) as channel:
        found = {"write": outcome(lambda: client.apply(put("a", b"")))}
        if not os.environ.get("GERAFT_SECRET"):
            health = health_pb2_grpc.HealthStub(channel).Check(health_pb2.HealthCheckRequest(), timeout=60)
            found |= {
                "status": outcome(lambda: client.status(address)),
                "backup": outcome(lambda: list(client.backup().pieces)),
                "gRPC": outcome(lambda: RaftStub(channel).Status(pb.StatusReq(), timeout=60, metadata=metadata)),
                "page": outcome(lambda: get("/v1/members")),
                "gRPC health": health.ServingStatus.Name(health.status),
                **{path: get(path) for path in ("/health", "/ready")},
            }
    print(json.dumps(found))


def serve(kind, id, members):
    from geraft import MemoryStorage, RaftHost, RaftNode
    from geraft.kv import KeyValueApp

    signal.alarm(120)  # ends a test that waits for a line
    logging.basicConfig(stream=sys.stdout)
    if kind == "node":
        RaftNode(KeyValueApp(), MemoryStorage(), id=id, bootstrap=members).start()
    else:
        host = RaftHost(members[id]).start()
        host.node("shop", KeyValueApp(), MemoryStorage(), id=id, bootstrap=members).start()
    print("started", flush=True)
    sys.stdin.read()


become(int(sys.argv[1]))
if sys.argv[2] == "call":
    call(sys.argv[3])
else:
    serve(sys.argv[2], sys.argv[3], json.loads(sys.argv[4]))
