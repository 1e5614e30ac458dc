"""The ``fl server`` commands."""
