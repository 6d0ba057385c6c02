"""Internal. The port of a node: it accepts connections, authorizes callers and limits their load.

port               accepts connections and recognises their protocol
tls_terminator     TLS on the port: authentication, and rejection with a reason
listening_sockets  binds TCP addresses
unix_socket        socket in the node's directory, for other processes of the same user
grpc_server        the gRPC server behind the port
server             the RPCs of a node; servers on a port of their own or of the host application
authorization      the role that each RPC and call needs, and who the caller is
local_users        the users of the machine that a node without credentials serves
limits             overload protection: open RPCs, memory, turns of busy clients
health             the standard health service, and reflection
http_server        HTTP/1: health, readiness and the pages of plugins
"""
