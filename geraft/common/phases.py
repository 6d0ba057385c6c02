"""The phases in the life of a node."""

from enum import Enum


class Phase(Enum):
    """The phases that a node goes through, once and in this order. Each value is text that follows "node n1" in a
    message."""

    NEW = "was not started"
    STARTING = "is starting"
    RUNNING = "runs"
    STOPPING = "is stopping"
    STOPPED = "was stopped"
    FAILED = "failed"
