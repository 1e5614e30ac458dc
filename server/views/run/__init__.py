"""Read models of runs, their rounds and the queue."""
