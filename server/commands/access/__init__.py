"""The ``fl user`` and ``fl audit`` commands."""
