"""The ``fl server user`` and ``fl server audit`` commands."""
