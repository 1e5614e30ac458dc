"""How the training of simulated sites is computed and isolated. What happens to them is in ``simulations.world``.

Start at ``work``, the interface of an executor. ``choose`` picks ``sequential``, ``pool`` or ``vectorised``, and
``ray`` uses a cluster. ``isolation`` separates the sites of one process, and ``flower`` runs Flower apps.
"""
