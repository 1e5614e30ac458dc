"""The control plane: one process that runs the scheduler, the API and the dashboard on one store."""
