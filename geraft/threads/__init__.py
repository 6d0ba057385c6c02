"""Internal. Hubs, queues and wake-ups between native threads and greenlets.

A node and a client run in gevent hubs of their own, each on a native thread. Their callers are native threads, or
greenlets of any hub. A call enters by an Inbox or by HubCallbacks, its answer leaves by a Waiter; each wakes the other
side once per batch. In a monkey-patched process user code runs in the user hub, the hub of the program itself.

native.py           native threads, locks and the monotonic clock; the fork counter
waiters.py          answers of other threads, and functions posted to a hub
inbox.py            the input queue of a loop in a hub
queues.py           a queue and a lock for threads and greenlets
runner.py           whether a caller would wait for work that it has interrupted
single_flight.py    one execution for concurrent callers
hub.py              starts, shares and stops the hubs of nodes and clients
user_hub.py         the user hub, and calls that must run there
log_queue.py        log records on their way to handlers that may block
backends.py         native threads or greenlets of the user hub, for user code
forked_greenlets.py keeps geraft's greenlets from continuing in a forked child
worker.py           a thread with a queue: the base of most parts of a node
pool.py             a thread pool that many nodes share
yield_timer.py      yielding to other greenlets during long work
greenlet_turns.py   lets other greenlets run beside a loop of calls that need not wait
thread_switches.py  a short switch interval of the interpreter for nodes and queries
stalls.py           detects hubs and processes that make no progress
stacks.py           reads the stack of another thread
signal_handlers.py  recognises interrupts, the exceptions of signal handlers, and has the rules for them
reentry.py          keeps the call of a signal handler from waiting for the call that it has interrupted
per_process.py      an object that each process creates for itself
late_imports.py     guards the import of the client or the node at its first use
process_exit.py     the orderly stop at the end of a process
gunicorn.py         keeps the hub of gunicorn's master running
uwsgi.py            checks and workarounds for uWSGI
"""

from geraft import files
from geraft.common import logs
from geraft.threads.log_queue import submit_record
from geraft.threads.user_hub import run_off_hub

files.call_natively = run_off_hub
logs.submit = submit_record
