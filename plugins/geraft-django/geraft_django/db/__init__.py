"""A database backend that stores the site's models in its cluster: Django's backend for SQLite over geraft.db.

    DATABASES = {"default": {"ENGINE": "geraft_django.db"}}

base          DatabaseWrapper, which Django loads, and the scope of a request
options       NAME and OPTIONS of an entry of DATABASES
pool          connections that are kept for later requests
transactions  the deferred BEGIN of atomic(), and the isolation level read committed
compiler      marks the queries with select_for_update()
migrating     the lock around manage.py migrate
creation      test databases, which are local files
client        manage.py dbshell
"""
