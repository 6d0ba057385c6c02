"""A Flask site that stores its notes without a database server. Any worker may fail.

Run it from the root of the clone:

    GERAFT_DIRECTORY=~/example-data/notes gunicorn --chdir examples/flask_site -w 4 notes:app

Write and read a note:

    curl -X PUT -d green http://127.0.0.1:8000/color; curl http://127.0.0.1:8000/color
"""

from flask import Flask, request
from geraft_flask import Geraft, current_geraft

app = Flask(__name__)
app.config["GERAFT_ROLE"] = "spawn"
Geraft(app)


@app.put("/<name>")
def write(name):
    current_geraft.dict("notes")[name] = request.get_data(as_text=True)
    return "written\n"


@app.get("/<name>")
def read(name):
    return current_geraft.dict("notes").get(name, ""), {"Content-Type": "text/plain; charset=utf-8"}
