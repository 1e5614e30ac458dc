"""Executes tasks in Kubernetes pods, one at a time, each with the requested GPUs.

``executor`` runs a task and retries it. ``pool`` chooses the pod, ``launcher`` creates it (built by ``spec`` from
``config``), ``jobs`` prepares the task's files, and ``monitor`` waits for the result, for which ``failures``
interprets the pod's status. The pod's ``agent`` downloads the task from the runner's ``endpoint`` and uploads the
reply. ``edge.runner.executors.secagg_files`` copies the keys and ledgers to the pod and back, and ``state_files`` the
site state. ``meter`` measures the pod's usage, from which ``sizing`` derives the requests of a run's later pods. Only
``cluster`` calls the Kubernetes API server.
"""
