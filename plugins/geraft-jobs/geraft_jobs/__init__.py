"""Background tasks and schedules in a cluster, without a broker.

    from geraft_jobs import task

    @task(retries=3)
    def send_mail(to: str) -> None: ...

    send_mail.later("ann@example.org", delay_seconds=60)

tasks         task, Tasks: functions that run later; runs has Run, the caller's view of one call
records       what the cluster stores about these tasks
running       their worker; time_limits interrupts a task, and immediate runs it without a worker, for tests
command       `geraft worker`; frameworks provides the context of Flask and Django
tasks_command `geraft tasks`; overview finds the queues and the failed tasks of all kinds
celery        for Celery: registers the transport, and has GeraftScheduler, of whose beats one is active
transport     the cluster as a broker for kombu: receiving takes messages beside its event loop, mail broadcasts
settling      acknowledges and returns the messages of kombu; background does so in a thread
transient     sends the events and replies of a worker in the background
celery_hooks  what the transport needs from a worker of Celery: mingle, its pool, and why a task is requeued
outbox        messages of kombu that share one log entry
sending       how Celery sends tasks: a group in one entry, and from a worker through an outage
outages       how a worker of Celery waits for the cluster; attempts has the time limits of a running task
late_acks     keeps a late acknowledgement behind the writes of its task
results       GeraftBackend, the results of Celery
apscheduler   GeraftExecutor: each run of a job of APScheduler in one process of all
places        the cluster that a URL names; stores finds it by what a setting says
waiting       how callers wait for results
"""

from geraft_jobs.runs import Run, TaskCancelled, TaskFailed
from geraft_jobs.tasks import Task, Tasks, immediately, task, use
from geraft_jobs.time_limits import TimeLimitExceeded

__all__ = ["Run", "Task", "TaskCancelled", "TaskFailed", "Tasks", "TimeLimitExceeded", "immediately", "task", "use"]
