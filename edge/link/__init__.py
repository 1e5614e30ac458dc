"""The link: the site's process with its one outbound mTLS connection to the gateway.

The connection (``edge.connection``) is reopened after every failure, and all transfers are subject to the owner's
policy. ``direct`` receives the messages for the runner, and sends its replies. ``superlink`` serves the calls with
which the SuperNode keeps the site's node online. ``renewal`` and ``trust`` refresh the certificate and the roster, and
``status`` reports the state. ``process`` wires them together.
"""
