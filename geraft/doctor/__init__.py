"""Internal. Diagnosis of a machine and a cluster for `geraft doctor`: each problem with advice.

Most modules have two functions: probe() collects facts and returns a report, check() yields the findings in it.

findings    Finding: one problem, and what to do about it
disk        the data directory of a node: speed of syncs, file system, free space, permissions
machine     limits, clock and SQLite library of this machine
certificate the credentials of a node or client
addresses   names and addresses of the members, also before there is a cluster
application a program that will run a node: what gevent or a fork would break
cluster     a running cluster, by the status of its members
faults      two clusters, two leaders and members without their vote; also for geraft status and the web page
page_read   the read of a site's readiness page, by the path of its queries
survival    whether the cluster survives the loss of a machine, for geraft status and the web page
clocks      wall clocks of the members, and the date and time that apps get
"""

from geraft.doctor.findings import Finding

__all__ = ["Finding"]
