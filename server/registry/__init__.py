"""Federation membership: certificates, join tokens, enrolment, the roster, and Flower's list of nodes.

Start at ``registrar``, the interface for the gateway and the commands. ``sites`` has each site's state and keys.
``ca`` issues certificates, whose lifetime is a key in ``server.settings.server``.
"""
