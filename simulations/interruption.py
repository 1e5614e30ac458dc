"""Makes Ctrl-C in ``simulate`` quiet, and keeps the finished rounds.

The ``KeyboardInterrupt`` still propagates. Otherwise a loop of simulations would continue, and would take a partial
result for a complete one.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import ParamSpec

from fl.errors import ConfigError
from simulations.outcome import SimulatedRun

P = ParamSpec("P")

_last_result: SimulatedRun | None = None


def interrupted_run() -> SimulatedRun:
    """Return the finished rounds of the last call of ``simulate`` that Ctrl-C interrupted.

    To resume the run, repeat that call with the result's ``directory``.

    Raises:
        ConfigError: If there was no such call, or it had not finished a round.
    """
    if _last_result is None:
        raise ConfigError("there is no interrupted simulation with a finished round", hint="call fl.simulate again")
    return _last_result


def attach(interrupt: KeyboardInterrupt, result: SimulatedRun) -> None:
    """Pass the finished rounds on to ``quiet``."""
    vars(interrupt)["_result"] = result


def quiet(simulate: Callable[P, SimulatedRun]) -> Callable[P, SimulatedRun]:
    """Replace the traceback of an interrupt with a note about the finished rounds."""

    @functools.wraps(simulate)
    def call(*args: P.args, **kwargs: P.kwargs) -> SimulatedRun:
        global _last_result
        try:
            return simulate(*args, **kwargs)
        except KeyboardInterrupt as interrupt:
            _last_result = vars(interrupt).pop("_result", None)
            lines = _describe(_last_result)
            interrupt.add_note("\n".join(lines))
            vars(interrupt)["_render_traceback_"] = lines.copy  # IPython shows these lines instead of a traceback
            raise interrupt.with_traceback(None) from None

    return call


def _describe(result: SimulatedRun | None) -> list[str]:
    if result is None:
        return ["the simulation was interrupted"]
    return [
        f"the simulation was interrupted after round {result.committed_rounds} of {result.planned_rounds}",
        "hint: result = fl.simulation.interrupted_run() has the finished rounds; "
        "to resume, repeat the call with directory=result.directory",
    ]
