"""A whole cluster in one process on virtual time. The same random seed always produces the same run.

    Simulation(seed=1, nodes=3, seconds=20.0).run()

cluster.py    Simulation: time, network, and the checks at the end
world.py      interfaces through which servers, clients and faults use the simulation
faults.py     kinds of faults and their frequency
injector.py   injects the faults: single ones, and storms that cause rare orders of events
server.py     one server: starts and crashes, clock, and calls
parts.py      components of a real node, scheduled by the agenda instead of threads
mail.py       network of a server
disk.py       log store and snapshots of a server, with write errors and damage
own_disk.py   replicated state on a disk of the app's own, which loses the last commits in a crash
keepalives.py streams of keep-alives between the processes of quiescent servers
forgetting.py last phase of some runs: a server returns with an older copy of its store
later_faults.py  servers in quarantine, and leaders deposed within their leases
lease_faults.py  storms around the holders of read leases, and a holder that is replaced by an empty store
clock_jumps.py  wall clocks that jump by hours or years, and a job scheduled by log time
turned_bit.py last phase of other runs: a bit flips in the memory of one server
clients.py    clients that write, read, time out, and remember the replies
numbered_clients.py  clients that repeat each write until its outcome is known; it must be applied once
feed_readers.py  consumers of feeds, which read applied entries
lease_readers.py  workers that read under the read lease of their node, even after its end
published_leases.py  the lease file of a server, and the check of all read leases at each commit
claim_leases.py  the check that log time ends no lease of a lock early
referee.py    checks every step, message and reply; counts rare situations
register.py   the replicated state
app_under_test.py  a user's state machine beside the replicated state
agenda.py     virtual time

tests/proof.md lists what is checked and what is not.
"""

from geraft.testing.simulation.cluster import Simulation as Simulation
from geraft.testing.simulation.cluster import SimulationFailed as SimulationFailed
from geraft.testing.simulation.faults import Faults as Faults
from geraft.testing.simulation.referee import SITUATIONS as SITUATIONS
