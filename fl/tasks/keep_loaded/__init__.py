"""Keeps a run's task, data and model in a site's process between requests (``run.keep_loaded``).

Other groups of ``fl.tasks`` reach this one only through ``fl.tasks.interface.loaded_parts``.
"""
