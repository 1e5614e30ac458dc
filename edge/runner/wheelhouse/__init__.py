"""Supplies an admitted app's missing requirements from the owner's directory of wheels, without an index or a build.

``wheels`` reads and unpacks wheel files, ``resolver`` selects them, and ``supply`` installs each app's selection in a
directory of its own. Two rules keep the owner's environment in force. A wheel is never installed if the environment
has its distribution or one of its modules. And the directory is appended to ``sys.path``, so it is searched last and
its ``.pth`` files would not be executed.
"""
