"""The link: a site's local proxy for SuperLink, with one outbound mTLS connection to the gateway.

A SuperNode polls its SuperLink every three seconds and expects it to be always available. The link serves the Fleet
API on loopback, turns those polls into long polls, and accepts replies at disk speed. Its gRPC connection to the
gateway reconnects after every failure, and all transfers are subject to the owner's policy.

``direct`` and ``superlink`` receive the messages of the two routes over ``edge.connection``. ``outbox`` uploads
replies, ``renewal`` and ``trust`` refresh the certificate and the roster, and ``status`` reports the state. ``process``
wires them together.
"""
