"""A site with geraft-flask: each visitor adds numbers, and the nearest node returns them."""

import logging

from flask import Flask, jsonify
from geraft_flask import Geraft

import geraft


class Numbers(geraft.ReplicatedObject):
    """The numbers that each visitor has added. A write with an unknown outcome may be applied late, without harm."""

    def __init__(self) -> None:
        self.numbers: dict[str, list[int]] = {}

    @geraft.command
    def add(self, visitor: str, number: int) -> None:
        self.numbers.setdefault(visitor, []).append(number)

    @geraft.query
    def of(self, visitor: str) -> list[int]:
        return self.numbers.get(visitor, [])


logging.basicConfig(level=logging.INFO, format="%(asctime)s %(process)d %(name)s %(message)s")
app = Flask(__name__)
app.config.update(SECRET_KEY="the same on all hosts", GERAFT_CONSISTENCY="own_writes")
numbers = Geraft(app, Numbers)


@app.post("/<visitor>/<int:number>")
def add(visitor: str, number: int) -> str:
    numbers.object.add(visitor, number)
    return ""


@app.get("/<visitor>")
def read(visitor: str):  # type: ignore[no-untyped-def]
    return jsonify(numbers.object.of(visitor))
