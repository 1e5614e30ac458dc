"""Loader workers: forks of the training process that load batches in advance.

``pool`` distributes an epoch's batches among ``process`` objects, within the site's limits. Each runs a ``reader``,
which ``hazards`` guards, and replies through ``transport``. ``torch_workers`` watches those of a task's own methods.

torch's own workers do not fit. Their random numbers depend on their number, which a site's limits change. They cannot
start in a daemonic process, need room in ``/dev/shm``, and share the offsets of open files. The death of one raises an
exception anywhere in the main thread, such as in the middle of an optimiser's step.
"""
