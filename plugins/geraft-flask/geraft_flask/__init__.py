"""geraft in a Flask site: replicated, durable state inside the processes that serve it.

    from flask import Flask
    from geraft_flask import Geraft, current_geraft

    app = Flask(__name__)
    app.config["GERAFT_ROLE"] = "spawn"  # the variable GERAFT_DIRECTORY names the data directory
    geraft = Geraft(app)

    @app.post("/visits")
    def visit():
        return str(current_geraft.dict("visits").incr("all"))

extension       Geraft, current_geraft
settings        GERAFT_DIRECTORY and the others
site_nodes      the node that the settings describe, with or without the extension
own_writes      the cookie that lets visitors see their own writes
answers         HTTP responses for errors of geraft
databases       the site's node and requests, for SQLAlchemy and geraft.db
uploads         save, open, delete and send for uploaded files
pages           health, readiness, status and metrics
commands        flask geraft COMMAND
own_databases   the names of the site's databases, as defaults for those commands
cache           for Flask-Caching, Flask-Session and other users of cachelib caches
fills           the part of a request in which the fills of caches wait
rate_limits     for Flask-Limiter
backend_checks  wrong options of these backends, and packages that are too old for them
"""

from contextlib import suppress
from importlib import import_module

from geraft_flask.extension import Geraft, current_geraft
from geraft_flask.pages import operator_pages, pages

# The package `limits` finds a storage only if its class has been defined, and a site may name ours only in a setting.
with suppress(ImportError):
    import_module("geraft_flask.rate_limits")

__all__ = ["Geraft", "current_geraft", "operator_pages", "pages"]
