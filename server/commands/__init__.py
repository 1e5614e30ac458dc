"""The centre's commands: ``fl up``, ``demo``, ``run``, ``model``, ``data``, ``server``, ``user`` and others."""
