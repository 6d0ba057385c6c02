"""Background tasks and schedules in a cluster, without a broker.

    from geraft_jobs import task

    @task(retries=3)
    def send_mail(to: str) -> None: ...

    send_mail.later("ann@example.org", delay_seconds=60)

Tasks without Celery:

tasks          task, Tasks: functions that run later
runs           Run: the caller's view of one call
records        the data that the cluster stores about these tasks
running        the worker that runs them
time_limits    interrupts a task at its time limit
immediate      runs tasks without a worker, for tests
command        `geraft worker`
frameworks     the context of Flask and Django for a task

Celery and kombu:

celery         registers the transport; GeraftScheduler, which keeps one of several beats active
transport      the cluster as a broker for kombu
receiving      takes messages in a thread, so that kombu's event loop never waits
mail           bindings of queues, and broadcasts
settling       acknowledges and returns messages
background     runs such calls in a thread
transient      sends the events and replies of a worker in the background
celery_hooks   the hooks that the transport installs in a worker
outbox         collects messages, so that they share one log entry
sending        sends a group in one entry, and retries a worker's sends during an outage
outages        how a worker waits for the cluster
attempts       the time limits of a running task
late_acks      delays a late acknowledgement until the writes of its task are stored
results        GeraftBackend, the result backend
chord_records  the records of a chord, and their lifetime
chord_ending   sends the body of a chord, or reports its error
places         the cluster that a URL names

Other modules:

apscheduler    GeraftExecutor: runs each job of APScheduler in only one process
tasks_command  `geraft tasks`
overview       finds the queues and the failed tasks of all kinds
stores         finds the store that a setting names
default_names  keeps the tasks and beats of several sites and applications apart
waiting        how callers wait for results
stored_pickles lets Celery and APScheduler load the pickles of 0.8.0 and before
"""

from geraft_jobs import stored_pickles as _stored_pickles  # noqa: F401
from geraft_jobs.runs import Run, TaskCancelled, TaskFailed
from geraft_jobs.tasks import Task, Tasks, immediately, task, use
from geraft_jobs.time_limits import TimeLimitExceeded

__all__ = ["Run", "Task", "TaskCancelled", "TaskFailed", "Tasks", "TimeLimitExceeded", "immediately", "task", "use"]
