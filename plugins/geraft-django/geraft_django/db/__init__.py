"""A database backend that stores the site's models in its cluster: Django's backend for SQLite over geraft.db.

    DATABASES = {"default": {"ENGINE": "geraft_django.db"}}

The database is not a file. So django.setup() sets NAME to a path that can't be opened, and a script that reads NAME as
an SQLite file fails. connection.connection.backup() copies the database into a file. `dbshell` opens geraft's own SQL
prompt, which also takes SQL as an argument or on standard input. Without a majority, `makemigrations` waits for 10
seconds, prints a warning, and continues.

Each process keeps up to 8 connections and reuses them in later requests. It discards a connection that has run a
statement such as PRAGMA, or whose attribute `connection` your code has used. So put pragmas into the option
init_command, and not into a receiver of connection_created.

With the isolation level "read committed", a transaction of atomic() or set_autocommit(False) waits for the write lease
at its first write or select_for_update(). Entering a nested atomic() block is not a write. Raw SQL counts as a write,
with two exceptions: a statement that begins with SELECT, VALUES or EXPLAIN, and a statement that begins with WITH and
has none of the words INTO, UPDATE and DELETE. At this level, leave the setting AUTOCOMMIT on when you run migrations.

The test database is a temporary file that behaves like a database in memory, and uses the SQLite library of production.
`TEST["NAME"]` selects another file.

base          DatabaseWrapper, which Django loads, and the scope of a request
options       NAME and OPTIONS of an entry of DATABASES
pool          connections that are kept for later requests
transactions  the deferred BEGIN of atomic(), and the isolation level read committed
compiler      marks the queries with select_for_update()
migrating     the lock around manage.py migrate
creation      test databases, which are local files
client        manage.py dbshell
dbbackup      the connector for django-dbbackup
"""
