"""In-process runtime for Flower apps: a ``Grid`` that delivers a ServerApp's messages to simulated nodes.

Start at ``run``. ``grid`` passes each message to a dispatcher, ``sequential`` or ``forked``, which calls ``client``.
"""
