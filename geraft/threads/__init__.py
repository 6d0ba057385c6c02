"""How threads meet: native ones, and greenlets of any hub.

Callers come from any native thread or any greenlet of any hub. What they ask goes in by an inbox, the answers come out
by waiters, both woken once per batch. A foreign thread never touches a loop but by `async_watcher.send()`, the one
libev call that is safe there: run_callback_threadsafe loses updates of the loop's count and ends, at random, in a dead
hub.

native    threads, locks and the clock of the system's, whatever the host has patched; the count of forks
mailbox   runs functions in a hub, handed in from any thread
waiters   one answer, given by any thread, awaited by whoever asked
single_flight  has one caller do what several want at once
inbox     what a loop on a hub has to do
user_hub  the host's own hub in a patched process
hub       the native thread with the node's hub
stalls    notices from outside that a hub, or the interpreter, stands still
queues    a queue and a lock that block only who waits
backends  native threads, and greenlets of the host's hub in their place, which run the code of users
uwsgi     says how uWSGI must be started, so that threads and forks work
yield_timer lets the greenlets beside one that works for long go on
signal_handlers tells whether a signal handler of the host raised what hit our work
worker    a thread with a queue: the frame of most of what a node runs
pool      threads that the workers of many nodes share

Also: per_process.
"""

from geraft import files
from geraft.common import logs
from geraft.threads.user_hub import log_in_host, natively

files.call_natively = natively
logs.hand_over = log_in_host
