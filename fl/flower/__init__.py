"""Flower integration: the round engine as a ServerApp, the site pipeline as a ClientApp, the Grid as the transport.

Start at ``server_app`` and ``client_app``, which run every run file. ``grid`` carries their messages, ``apps`` runs
unmodified Flower apps, and ``secagg`` and ``privacy`` protect those. Flower's private APIs belong in ``wire``.
"""
