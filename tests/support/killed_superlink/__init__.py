"""Kill a real SuperLink at a chosen point: after a database write and before the response is sent.

Python loads the adjacent ``sitecustomize.py`` into a SuperLink whose ``PYTHONPATH`` includes this directory. It only
controls when the process dies, so the database contains exactly what SuperLink wrote.
"""

from pathlib import Path

HERE = Path(__file__).parent
VARIABLE = "FEDFLEET_TEST_DEATH"


def environment(wish: Path) -> dict[str, str]:
    """Return SuperLink's environment variables. ``wish`` is the trigger file that names the kill point."""
    return {"PYTHONPATH": f"{HERE}:{HERE.parents[2]}", VARIABLE: str(wish), "SITECUSTOMIZE_AFTER_FORK": "1"}


def die_after(wish: Path, step: str, call: int = 1) -> None:
    """Kill SuperLink after the ``call``-th next call of a step that has an effect.

    Args:
        wish: The trigger file that SuperLink reads.
        step: For example ``fleet.pull_messages``; see ``STEPS`` in ``sitecustomize.py``.
        call: From 1.
    """
    part = wish.with_suffix(".part")
    part.write_text(f"{step} {call}")
    part.replace(wish)
