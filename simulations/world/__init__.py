"""The simulated sites: their devices, faults and attacks (``simulated``), and the ``port`` to the round engine.

Their names and data come from ``fl.runfile.population``, because ``fl up`` starts the same sites.
"""
