"""A site's examples as a task returns them: loading, batches, test sets, counts and summaries.

Start at ``loading.loaders`` and ``batches``. Code that needs a model's training belongs in ``fl.tasks.trainer``, and a
reader of a file format in ``fl.data``.
"""
