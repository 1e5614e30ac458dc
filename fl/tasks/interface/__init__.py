"""The values and protocols that tasks, trainers and the worker exchange. ``fl.tasks.base`` has ``Task`` itself.

Start at ``site`` and ``trainer``. Every other group imports these modules, so they load neither torch nor data when
they are imported.
"""
