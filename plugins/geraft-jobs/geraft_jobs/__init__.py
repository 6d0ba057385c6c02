"""Background tasks and schedules in a cluster, without a broker.

    from geraft_jobs import task

    @task(retries=3)
    def send_mail(to: str) -> None: ...

    send_mail.later("ann@example.org", delay_seconds=60)

tasks         task, Tasks: functions that run later; command is `geraft worker`, which runs them
celery        for Celery: registers the transport, and has GeraftScheduler, of whose beats one is active
transport     the cluster as a broker for kombu: receiving takes messages beside its event loop, mail broadcasts
outbox        messages of kombu that share one log entry
sending       how Celery sends tasks: a group in one entry, and from a worker through an outage
outages       how a worker of Celery waits for the cluster
results       GeraftBackend, the results of Celery
apscheduler   GeraftExecutor: each run of a job of APScheduler in one process of all
places        the cluster that a URL names; stores finds it by what a setting says
waiting       how callers wait for results
"""

from geraft_jobs.tasks import Run, Task, TaskFailed, Tasks, task, use

__all__ = ["Run", "Task", "TaskFailed", "Tasks", "task", "use"]
