"""Downloads of a bundle's third-party files, in two phases.

First ``publishers``, ``snaps`` and ``registry`` find each file's address and digest, from the lock file or else from
small documents of its publisher, and add it to a ``catalogue``. Then the ``cache`` gets the files through ``client``.
"""
