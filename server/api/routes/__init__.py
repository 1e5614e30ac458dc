"""The routes under ``/api/v1``, with one module for each resource; ``status`` is a short example.

A route checks the user's role, and calls ``server.views`` to read or ``server.actions`` to change something.
"""
