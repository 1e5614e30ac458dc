"""Executes tasks in Kubernetes pods, one at a time, each with the requested GPUs.

``executor`` creates a pod (built by ``spec`` from ``config``), assigns it a task and monitors it; ``failures``
interprets the pod's status. The pod's ``agent`` downloads the task from the runner's ``endpoint`` and uploads the
reply. ``secagg_files`` and ``cached_answers`` copy the site's secure aggregation and privacy state to the pod and back.
Only ``cluster`` calls the Kubernetes API server.
"""
