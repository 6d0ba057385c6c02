"""Nodes and hosts.

Files: opened_node, plugin_pages, raft_host, raft_node, signal_listener, takeover.
"""
