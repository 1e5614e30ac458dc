"""Read models of runs, their rounds and the queue.

Start at ``runs`` for one run, ``run_list`` for the list, and ``waits`` for what a run is waiting for.
"""
