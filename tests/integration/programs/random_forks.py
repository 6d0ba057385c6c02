"""Fork a patched process at random moments of its node's work. Arguments: a directory, a seed and a number of rounds.

Each step of the app, the repository and a receiver is written to the file `steps`, with the id of its process.
"""

import geraft.testing.patched  # isort: skip

import os
import random
import sys
import time
from collections import Counter
from contextlib import contextmanager

import gevent

import geraft
from geraft.testing.cluster import free_addresses

STEPS = ("apply", "signal", "snapshot", "save", "backup", "delete")

os.chdir(sys.argv[1])
chance = random.Random(int(sys.argv[2]))
running = Counter()


@contextmanager
def step(name):
    with open("steps", "a") as file:
        file.write(f"{name} {os.getpid()} ")  # stays in the buffer during the fork
        running[name] += 1
        try:
            time.sleep(chance.uniform(0.001, 0.005))  # lets the main greenlet fork within the step
            yield
        finally:
            running[name] -= 1
            file.write(f"{os.getpid()}\n")


def slowly(name, chunks):
    for chunk in chunks:
        with step(name):
            yield chunk


class Repository(geraft.FileRepository):
    def save(self, snapshot_index, chunks):
        super().save(snapshot_index, slowly("save", chunks))

    def open(self, snapshot_index):
        return slowly("backup", super().open(snapshot_index))

    def delete(self, snapshot_index):
        with step("delete"):
            super().delete(snapshot_index)


class Journal(geraft.SimpleRaftApp):
    def process_write(self, request, entry_index):
        with step("apply"):
            self.text += request
        return b""

    def process_read(self, request):
        return self.text

    def snapshot(self):
        with step("snapshot"):
            return self.text

    def restore(self, snapshot):
        self.text = snapshot or b""


@geraft.signals.committed.connect
def on_commit(node, **_):
    with step("signal"):
        pass


def make_node():
    app = geraft.to_raft_app(Journal(), Repository("snapshots"))
    return geraft.RaftNode(app, geraft.SqliteStorage("log.db"), id="n1", bootstrap={"n1": address})


def write():
    while is_busy:
        command = b"%d," % len(answered)
        node.apply(command, 60)
        answered.append(command)


def back_up():
    while is_busy:
        expected = b"".join(answered)
        assert expected in b"".join(client.backup().pieces)


(address,) = free_addresses(1)
is_busy, answered, children = True, [], []
node, client = make_node().start(), geraft.Client(address)
callers = [gevent.spawn(write), gevent.spawn(back_up)]
for name in STEPS * int(sys.argv[3]):
    while not running[name]:
        assert not any(caller.ready() for caller in callers)
        time.sleep(0.0005)  # polls more often than the shortest step lasts
    if chance.random() < 0.5:
        time.sleep(chance.uniform(0, 0.01))  # so that some forks fall between the steps
    children.append(os.fork())
    if not children[-1]:
        gevent.killall(callers, block=False)
        time.sleep(0.3)  # gives inherited greenlets the chance to run
        sys.exit()  # with exit handlers and finalizers, like a worker of gunicorn
    if len(children) > len(STEPS):  # gevent forgets the exit code of a child after a minute
        assert os.waitpid(children.pop(0), 0)[1] == 0
assert [os.waitpid(child, 0)[1] for child in children] == [0] * len(children)
is_busy = False
gevent.joinall(callers, raise_error=True)
client.close()
node.stop()
repository = geraft.FileRepository("snapshots")
assert repository.indexes()
for index in repository.indexes():
    assert b"".join(answered).startswith(b"".join(repository.open(index)))
with make_node() as node:
    assert node.read(b"", timeout_seconds=60) == b"".join(answered)
print(os.getpid())
