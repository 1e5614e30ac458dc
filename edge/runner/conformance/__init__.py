"""The conformance test: small tasks that pass through the executor and the pod specification of real tasks.

``edge.status.conformance`` starts it. ``checks`` decides which tasks to run and interprets their replies, ``task``
writes and reads their files, and ``app`` is their Flower app. They run on one of two targets:

* ``pods``: in a thread of the site's runner, because a task pod may connect to nothing else;
* ``__main__``: in new processes beside the runner, for a site without task pods.

The tasks bypass admission and the egress log, because their code is fixed, they read no record, and their replies never
go to the centre. They give way whenever a real task needs what they hold.
"""
