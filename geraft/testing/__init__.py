"""Test tools for geraft and for applications built on it. Import them by module; they need the extra `test`.

disk_apps.py        check that an app with a disk of its own recovers from a crash at any point
storage_suite.py    StorageSuite: the tests that every RaftStorage must pass
storage_values.py   its samples, and the comparison of stored values field by field
power_loss.py       possible contents of a store after a power failure, at every point of a recorded run
traces.py           messages and effects of the core as lines of text
virtual.py          the first entry of a cluster on virtual time
simulation/         Simulation: a whole cluster on virtual time, with faults that a single seed determines
cluster.py          Cluster: real `geraft serve` processes to kill, pause and restart; LinkedCluster: to partition, too
idle.py             wait_until_idle: wait until nodes of this process have done their background work
fork_server.py      starts programs by forking a process that has already loaded their modules
patched.py          patches the standard library, for processes that must do so before other imports
certificates.py     Certificates: credentials of members and clients, created on first use
links.py            TCP proxies between two parties, to cut in one or both directions, to slow and to break
namespaces.py       network namespaces, to lose packets below TCP
ports.py            loopback addresses, each reserved for one test process
chaos/              Chaos: such a cluster under load and random faults, and a check of the recorded calls
linearizability.py  recorder of calls, and a checker whether they are linearizable
models.py           models for the checker: register, key-value store, counter, lock and others
determinism.py      assert_deterministic: check that the same log gives the same state everywhere
object_faults.py    the part of that check for a replicated class, whose commands run only once
objects.py          calls of a replicated object as bytes, for determinism.py and Simulation
memory.py           MemoryCluster: a replicated object without nodes, on a clock that the test advances
memory_machine.py   the same for a site whose state machine is no replicated object
patience.py         makes geraft's short time limits patient, for slow machines
pytest_plugin.py    fixtures: a Cluster, a Simulation with your app in it, and patient limits
"""
