"""The runner: executes the ClientApp for each message that the site receives, one at a time.

It replaces Flower's executor, which starts a new Python process, and imports torch again, for each message. A *task* is
here the execution of one message. Read the modules in this order; none imports one before it:

* ``runner``: the loop. It claims a task from the inbox, and ensures that the task gets exactly one reply.
* ``answering``: the steps of one task, with its ``task_permit``, ``task_storage`` and ``egress_record``.
* ``holds``: the checks that compare a request with earlier answers.
* ``state``: what the site stores between tasks.
* ``executors``: the process in which the app runs, a fork (``warm``) or a Kubernetes pod (``pods``).
* ``task``: the files and types that all of these exchange.
"""
