"""Tasks in pods of a Kubernetes cluster, one at a time, each with the GPU that it asks for.

``executor`` makes a pod (``spec``, after ``config``), offers it a task and looks after it: what Kubernetes says of it
becomes words in ``failures``. The pod's ``agent`` fetches the task from the runner's ``endpoint`` and brings the answer
there; ``secagg_files`` and ``paid_answers`` go with the task and come back changed.
Only ``cluster`` talks to the API server.
"""
