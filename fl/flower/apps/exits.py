"""Gives ``sys.exit()`` in a ServerApp the same meaning in local, uploaded and simulated runs."""

from __future__ import annotations

import contextlib
import signal
import traceback
from collections.abc import Iterator

from fl.errors import RunError


@contextlib.contextmanager
def handling_exit(*, is_import: bool = False) -> Iterator[None]:
    """Treat an exit with status 0 or ``None`` as a return, unless the app is still being imported.

    An exit that a signal caused propagates: Flower's handler exits with status 0, but such a run has not completed.

    Raises:
        RunError: For any other exit, and for exceptions such as ``asyncio.CancelledError``. A restart repeats them.
    """
    handlers = _signal_handlers()  # Flower's handler uninstalls itself
    try:
        yield
    except Exception:
        raise
    except BaseException as err:
        if _is_from_signal(err, handlers | _signal_handlers()):
            raise
        if not isinstance(err, SystemExit):
            raise RunError(f"the ServerApp raised {type(err).__name__}: {err}".removesuffix(": ")) from err
        code = 0 if err.code is None else err.code
        if is_import or not isinstance(code, int) or code:
            detail = f" with status {code:d}" if isinstance(code, int) else f": {code}"
            raise RunError(f"the ServerApp exited{' during its import' * is_import}{detail}") from err


def _signal_handlers() -> set[object]:
    """Return the code of the handlers for the signals that stop a process."""
    handlers = map(signal.getsignal, (signal.SIGINT, signal.SIGTERM, signal.SIGQUIT, signal.SIGHUP))
    return {getattr(getattr(handler, "func", handler), "__code__", None) for handler in handlers}


def _is_from_signal(err: BaseException | None, handlers: set[object]) -> bool:
    """Return whether a signal handler raised an exception, or the one that the app was handling at the time."""
    while err is not None:
        frames = traceback.walk_tb(err.__traceback__)
        if isinstance(err, KeyboardInterrupt) or any(frame.f_code in handlers for frame, _ in frames):
            return True
        err = err.__context__
    return False
