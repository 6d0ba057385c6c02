"""Helpers that all packages share.

Files: forks, lazy, logs.
"""
