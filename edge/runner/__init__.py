"""The runner: executes the ClientApp for each message that the site receives.

Flower starts a new Python process for each message, which imports torch again. The runner replaces Flower's executor.
It takes a task (here, the execution of one message) from the inbox, to which the link writes messages
(``inbox_source``). It writes the task's input to a file (``fl.link.task_file``), runs the app in another process, and
writes the reply from the output file to the outbox. A ``TaskExecutor`` provides that process:

* ``warm``: a fork of a local process that has already imported the app;
* ``pods``: a Kubernetes pod, with the requested GPUs.

The current task is recorded in a file (``record``), so that a restarted runner can send an error reply for it.
"""
