"""The simulated sites: ``simulated`` combines their ``devices``, ``faults`` and ``attacks``, behind the ``port``.

Their names and data come from ``fl.runfile.population``, because ``fl up`` starts the same sites.
``fl.data.partitioning`` divides the data.
"""
