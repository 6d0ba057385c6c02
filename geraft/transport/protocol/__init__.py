"""Internal. Encodings, sockets and errors that both ends of a connection use.

wire             the core's messages as protobuf, and their validation
frames           messages in frames on a socket
blocking_frames  frames for a thread that reads its socket itself
tls_socket       a socket with TLS
dialer           outgoing connections
resolver         the last known addresses of host names, for frames and for gRPC
name_keeper      resolves the names of all members in advance
address_file     passes the known addresses on to new processes of a data directory
unary_call       a unary gRPC call that does not block
failures         errors over the wire
groups           names of groups in RPCs
rpcs             common parts of all RPCs
grpc_mode        gRPC on native threads or on gevent
outboxes         queues of the messages that wait to be sent on a stream
lazy_grpc        loads gRPC at its first use
"""
