"""Internal. Messages between the members of a cluster, and between clients and nodes.

The package uses only the core's data types. It sees its node through one interface, `services.Services`.

transport  Transport: starts, connects and stops everything below for one node
services   the interface to the node
members/   messages between members: links, streams, snapshots, liveness
clients/   calls of clients: writes, reads, feeds, admin requests
serving/   the port of a node: listeners, TLS, authorization, overload protection, health, HTTP
protocol/  what both ends use: protobuf, frames, outgoing connections, errors, gRPC
"""
