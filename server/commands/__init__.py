"""The centre's commands, with a module or package for each group of the help: ``run``, ``model``, ``data`` and others.

Only options and output belong here. Start at ``options`` and ``connect``, which give a command its ``server.client``. A
command imports its implementation, such as ``data_client`` for ``data``, late so that ``fl`` starts quickly.
"""
