"""Messages between the members of a cluster, and between clients and nodes.

The package uses only the core's data types. It sees its node through one interface, `services.Services`.

transport            Transport: starts, connects and stops everything below for one node
services             the interface to the node

Messages between members
peer                 link to one other member: sends requests and checks replies
peer_streams         streams of a link: when they are opened, what they queue; over gRPC
peer_streams_frames  streams of a link in frames, the usual form
peer_inbound         messages from other members: who may send them, and which stream gets the reply
snapshots            transfer of snapshots between members, and backups for clients
liveness             detection of members that stopped responding, and of processes that have exited
member_support       feature level of each member
read_questions       a follower asks its leader for the read index, without a call
multiplexer          connections between processes that hold nodes of many groups
keepalive            signs of life between such processes, in place of heartbeats of quiescent groups

Calls of clients
call_client          client side of writes and reads: batches, answers, broken connections; over gRPC
call_client_frames   the same in frames, the usual form; and requests for the leader
crowd                threads that were answered together send their next calls together
call_server          server side of writes and reads over gRPC
call_server_frames   the same in frames
direct_reads         client side of single reads over the socket in a node's directory
direct_reads_server  their server side
feed_rpcs            feeds and signals
admin_requests       admin requests as protobuf
admin                admin requests and questions about a node, on the server
audit_log            record of admin actions
seeds                requests to servers known only by address
health               the standard health service, and reflection
http_server          HTTP/1: health, readiness and the pages of plugins

The port of a node
port                 accepts connections and recognises their protocol
tls_terminator       TLS on the port: authentication, and rejection with a reason
listening_sockets    binds TCP addresses
unix_socket          socket in the node's directory, for other processes of the same user
grpc_server          the gRPC server behind the port
server               the RPCs of a node; servers on a port of their own or of the host application
authorization        the role that each RPC and call needs, and who the caller is
limits               overload protection: open RPCs, memory, turns of busy clients

Used by both ends
wire                 the core's messages as protobuf, and their validation
frames               messages in frames on a socket
blocking_frames      the same for a thread that reads its socket itself
tls_socket           a socket with TLS
dialer               outgoing connections
failures             errors over the wire
groups               names of groups in RPCs
rpcs                 common parts of all RPCs
grpc_mode            gRPC on native threads or on gevent
lazy_grpc            loads gRPC at its first use
"""
