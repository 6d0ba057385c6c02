"""Internal. The node, whose classes users import from geraft, and how the processes of a machine share it.

raft_node        RaftNode: one server of a cluster
arguments        the checks of its arguments, which need no node
raft_host        RaftHost: the nodes of many groups in one process
node_methods     what RaftNode and OpenedNode have in common beyond the calls of client/cluster_methods.py
local_route      the route of calls to a node in this process
attached_routes  the routes to a node in the parent process, and in the process that owns the directory
opened_node      OpenedNode, returned by geraft.open: one process runs the node, the others are attached to it
directory_client clients that call only the cluster of a node's store
sole_voter_reader  finds the lease file of a node, and reads the commit index that a sole voter shows
own_id           the id of a node, from its directory or from the addresses of the machine
store_binding    decides whether a server belongs to that cluster
takeover         how another process continues the node when its owner dies
candidates       the processes that could run the node, and which of them is the fittest
opener           the fingerprints by which processes and machines compare their settings
spawning         the role "spawn": starts a process for the node, and ends it when it has no users
process_users    the users of that process, and how the last one leaves
gunicorn_master  distinguishes the stop of gunicorn from a reload
web_servers      opens the node of a site in each worker of its web server
node_process     the script of the node's process, and of the next
backup_process   the process of the continuous backup, which runs beside the leader
backup_trials    finds out on each machine whether it could continue that backup
side_process     starts the processes of these two modules, each with a socket to the node
url_marker       the file that lets a database URL run the node
signal_listener  passes the signals of the node to attached processes
receiver_check   warns about receivers that a node process never calls
wrapper_check    refuses a wrapper that hides a replicated object from its node
plugin_pages     routes for the web pages of plugins
"""

TYPE_CHECKING = False
if TYPE_CHECKING:
    from geraft.node.raft_node import RaftNode

__all__ = ["RaftNode"]

if not TYPE_CHECKING:
    from geraft.common.lazy import lazy_exports

    __getattr__, __dir__ = lazy_exports(globals(), {"geraft.node.raft_node": ["RaftNode"]})
