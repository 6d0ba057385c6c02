"""Requests of callers to a node.

Files: fresh_reads, requests.
"""
