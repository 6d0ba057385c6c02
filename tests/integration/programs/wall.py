"""DJANGO_SITE of test_tutorials.py in Flask, with a list in place of the model."""

from flask import Flask, request
from geraft_flask import Geraft, current_geraft, pages

app = Flask(__name__)
app.register_blueprint(pages)
geraft = Geraft(app)


@app.route("/notes", methods=["GET", "POST"])
def notes() -> str:
    if request.method == "POST":
        current_geraft.list("notes").append(request.get_data(as_text=True))
    return f"{len(current_geraft.list('notes'))} pinned\n"
