"""What fedfleet needs from the operating system and the standard library. Nothing here knows about runs or models.

Each subpackage has one topic: ``processes``, ``confinement``, ``gpu``, ``logs``, ``files``, ``machine``, ``network``,
``installation`` and ``current_task``. The modules beside them are small helpers that any layer may use.
This module stays empty, so that start-up is fast.
"""
