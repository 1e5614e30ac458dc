"""The commands about who may use a centre: ``fl server user``, ``login``, ``dashboard`` and ``audit``.

``user_admin`` and ``site_admin`` let a command work through the API or directly on a state directory.
"""
