"""The owner's console: a web application at a site, in a process of its own.

``server`` has its socket and TLS, and ``app`` its routes. Every request passes ``guard``, which needs one of the
``sessions`` that ``sign_in`` opens for the ``users``. Whatever reads data, such as ``reviews``, runs in a ``worker``.
"""
