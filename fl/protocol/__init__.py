"""The requests and replies that the centre and the sites exchange, independent of the transport.

Start at ``port`` for the transport's interface, and ``operations`` for the typed requests. A layout or a rule belongs
here if both sides must agree on it.
"""
