"""Queues, and the workers that process their messages.

queues          Queue and Message
queue_state     ready, delayed, taken and dead messages on the nodes
takes           how a caller gets messages, and waits in line for them
queue_exchange  the command that ends one piece of work and takes the next
settling        how taken messages are acknowledged or returned, also during an outage
queue_groups    QueueGroup, which reads several queues as one
workers         Worker, which processes messages
postponing      delays and log intervals for messages that a worker leaves to others
task_support    what the workers of the plugins for background tasks share
"""
