"""Everything that moves a run from the queue to its end, and copies its results into the store.

Start at ``states``, the state machine, and ``loop``, the controller that calls the other modules: ``queue`` picks the
next run, ``submissions`` starts it, ``ingest`` reads its journal, and ``suspended_runs`` tracks those that wait.
"""
