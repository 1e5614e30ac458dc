"""Reads a site's files, and selects and divides their rows, without torch.

``tables`` and ``images`` read the formats. Start at ``access`` for what an owner declares about a dataset, ``holdout``
for the test set, ``grammar`` for formulas and filters, and ``partitioning`` for simulated sites. Datasets and batches
of a task belong in ``fl.tasks.data``.
"""
