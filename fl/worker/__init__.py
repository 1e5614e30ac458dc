"""Site side: answers the centre's requests under the owner's policy.

Start at ``worker``, the pipeline, which is the same for deployed and simulated sites. ``compute`` produces a result,
``privacy`` and ``secagg`` protect it, and the ``state_`` modules store what a site needs between requests. Training
belongs in ``fl.tasks``, and the management of processes in ``edge.runner``.
"""
