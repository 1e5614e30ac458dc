"""What an operator or user configures at a centre, as dataclasses that validate their values on construction.

``server`` is ``server.toml``, and most other modules are one of its tables. ``pipeline``, ``schedule`` and ``gate`` are
those of a pipeline file, and ``submission`` has the options of a run.
"""
