"""A Flask site whose state is the RaftApp in stock.py.

    GERAFT_DIRECTORY=~/example-data/flask-stock gunicorn --chdir examples/stock_sites -w 2 flask_shop:app
    curl -d 5 http://127.0.0.1:8000/stock/tea; curl http://127.0.0.1:8000/stock/tea

In this folder and with the same variable, `flask --app flask_shop geraft status` shows the cluster.
"""

from flask import Flask, request
from geraft_flask import Geraft, pages
from stock import Stock

app = Flask(__name__)
app.config.update(GERAFT_ROLE="spawn", GERAFT_EXACTLY_ONCE=True)
stock = Geraft(app, Stock)
app.register_blueprint(pages)


@app.post("/stock/<item>")
def change(item):
    return stock.object.apply(item.encode() + b" " + request.get_data())


@app.get("/stock/<item>")
def count(item):
    return stock.object.read(item.encode())
