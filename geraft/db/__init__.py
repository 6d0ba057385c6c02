"""A replicated SQLite database with the interface of the standard `sqlite3` module.

adapter/   the interface of `sqlite3` over APSW
"""
