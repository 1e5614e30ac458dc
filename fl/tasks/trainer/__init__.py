"""Local training and evaluation: the choice of a task's trainer, and the trainer of torch models with its loops.

``loop`` has the entry points, and ``fl.tasks.interface.trainer`` the interface that they call.
"""
