"""The ``fl server user`` and ``fl server audit list`` commands."""
