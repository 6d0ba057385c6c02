"""geraft in a Flask site: replicated, durable state inside the processes that serve it.

    from flask import Flask
    from geraft_flask import Geraft, current_geraft

    app = Flask(__name__)
    app.config["GERAFT_DIRECTORY"] = "n1"
    geraft = Geraft(app)

    @app.post("/visits")
    def visit():
        return str(current_geraft.dict("visits").incr("all"))

extension     Geraft, current_geraft
settings      GERAFT_DIRECTORY and the others
own_writes    the cookie that lets visitors see their own writes
answers       HTTP responses for errors of geraft
databases     the site's node and requests, for SQLAlchemy and geraft.db
uploads       save, open, delete and send for uploaded files
pages         health, readiness, status and metrics
commands      flask geraft COMMAND
cache         for Flask-Caching, Flask-Session and other users of cachelib caches
rate_limits   for Flask-Limiter
"""

from geraft_flask.extension import Geraft, current_geraft
from geraft_flask.pages import pages

__all__ = ["Geraft", "current_geraft", "pages"]
