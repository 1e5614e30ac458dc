"""Python's garbage collector in processes that import much: it would take a fifth of their start, and of their end."""

import atexit
import gc

YOUNG = 20_000
"""New objects between two collections; Python's own 700 has it walk all that is imported again and again."""


def collect_seldom() -> None:
    """Call it before the large imports."""
    gc.set_threshold(YOUNG)


def leave_at_exit() -> None:
    """Let what is left go with the process, unsearched. Not where a user's code runs: its open files would be cut."""
    atexit.register(gc.freeze)
