"""Internal. Queues, and the workers that process their messages.

queues          Queue and Message
queue_state     ready, delayed, taken and dead messages on the nodes
takes           Take: the calls by which a caller gets messages or waits for them
queue_exchange  the command that acknowledges messages and takes the next ones
settling        how taken messages are acknowledged or returned, also during an outage
queue_groups    QueueGroup, which reads several queues as one
workers         Worker, which processes messages
postponing      delays and log intervals for messages that a worker leaves to others
task_support    common code of the task workers in geraft-jobs and geraft-django
"""
