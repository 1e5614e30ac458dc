"""The link: the site's process with its one outbound mTLS connection to the gateway.

The connection (``edge.connection``) is reopened after every failure, and all transfers are subject to the owner's
policy. ``exchange`` has the stream, ``intake`` prepares its messages for the runner, and ``outbox`` sends the replies.
``superlink`` serves the calls with which the SuperNode keeps the site's node online. ``renewal`` and ``trust`` refresh
the certificate and the roster, and ``status`` reports the state. Start at ``process``, which wires them together.
"""
