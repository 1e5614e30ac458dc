"""Show a task's exceptions in a simulation, where the user has all the data and there is no site's log.

``unredacted`` describes an exception in the process that raised it. The description is sent with the reply to the
transport, whose ``SiteErrors`` decides whether another attempt could succeed, and explains a failed run.
"""

from __future__ import annotations

import contextlib
import sys
import textwrap
import traceback
from collections.abc import Iterator, Sequence
from pathlib import Path
from types import FrameType

from fl import disclosure
from fl.errors import FLError, RunError, TooFewSitesError
from fl.protocol.operations import CountClasses, computes, operation_of
from fl.protocol.port import Request
from fl.tasks.base import Site, Task
from fl.tasks.user_code.outline import OWN_PACKAGES
from simulations.engine import isolation

TRACEBACK, LOCATION = "Traceback (most recent call last):\n", " (at "
COUNTS_AS_ZERO = "with [privacy], what the task fails on contributes nothing to the model"
MAX_LENGTH = 400


class SiteError(FLError):
    """A task's exception as text, which can be pickled. ``public`` is the reason that the journal records."""


def describe(err: BaseException, site: Site | None = None) -> SiteError:
    """Log the user's part of an exception's traceback, and return its text with the user's last frame."""
    frames = [frame for it in (err, err.__cause__) if it for frame in traceback.walk_tb(it.__traceback__)]
    own = [frame for frame in frames if _is_users(frame[0])]
    text, hint = (err.message, err.hint) if isinstance(err, FLError) else (disclosure.private(err).rstrip(": "), None)
    # Without a frame of the user's, the last method of the task shows which step failed.
    shown = own or ([] if isinstance(err, FLError) else [it for it in frames if _in_task(it[0])][-1:] or frames)
    stack = traceback.StackSummary.extract(iter(shown))
    disclosure.log.error("%s", "".join([TRACEBACK * bool(stack), *stack.format(), disclosure.private(err)]))
    disclosure.log.debug("the full traceback", exc_info=err)
    text = text if len(text) <= MAX_LENGTH else textwrap.shorten(text, MAX_LENGTH)
    if stack:
        text += f"{LOCATION}{Path(stack[-1].filename).name}:{stack[-1].lineno}, in {stack[-1].name})"
    hint = isolation.missing_file_hint(err) or hint
    if site and site.data_dir is None and any("data_dir" in frame.f_code.co_names for frame, _ in own):
        hint = hint or "site.data_dir is None; set population.data to a directory with one directory for each site"
    has_reason = isinstance(err, FLError) and (err.public or err.is_public)
    return SiteError(text, hint=hint, public=disclosure.public(err) if has_reason else text)


@contextlib.contextmanager
def one_line_errors() -> Iterator[None]:
    """For commands: describe an exception of the task outside a site, as in a check or the centre's evaluation."""
    try:
        yield
    except FLError as err:
        if err.__cause__ and any(_is_users(frame) for frame, _ in traceback.walk_tb(err.__cause__.__traceback__)):
            err.message = describe(err).message
        raise
    except Exception as err:
        if not any(_in_task(frame) for frame, _ in traceback.walk_tb(err.__traceback__)):
            raise
        hint = "fl --verbose shows the full traceback"
        error = describe(err)
        raise FLError(f"the task failed: {error.message}", hint=hint) from error


@contextlib.contextmanager
def as_failed_round(*, is_batched: bool) -> Iterator[None]:
    """Give a task's exception in a check before a private run the class and exit status that it has in a round."""
    try:
        yield
    except Exception as err:
        is_wrapped = isinstance(err, FLError)
        if (is_wrapped and not err.__cause__) or (is_batched and not is_wrapped):
            raise  # a refusal, or an exception that a batched round does not catch either
        error = describe(err)
        raise (RunError if is_batched else TooFewSitesError)(error.message, hint=error.hint) from error


def _in_task(frame: FrameType) -> bool:
    return str(frame.f_globals.get("__name__")).startswith("fl.tasks.") or isinstance(frame.f_locals.get("self"), Task)


def _is_users(frame: FrameType) -> bool:
    package, folders = str(frame.f_globals.get("__name__")).partition(".")[0], Path(frame.f_code.co_filename).parts
    is_installed = "site-packages" in folders or "dist-packages" in folders
    return not (is_installed or package in OWN_PACKAGES or package in sys.stdlib_module_names)


@contextlib.contextmanager
def unredacted(site: Site | None = None) -> Iterator[list[SiteError]]:
    """Describe and collect the errors that a deployed site would redact during the block."""
    errors: list[SiteError] = []

    def reason(err: BaseException) -> str:
        errors.append(describe(err, site))
        return str(errors[-1].public)

    token = disclosure.simulated.set(reason)
    try:
        yield errors
    finally:
        disclosure.simulated.reset(token)


class SiteErrors:
    """The exceptions of the sites in the latest request that ran their task."""

    def __init__(self) -> None:
        self._request: Request | None = None
        self._errors: dict[str, SiteError] = {}

    def begin(self, request: Request) -> None:
        """Forget the errors of an earlier request."""
        if request != self._request and computes(request):
            self._request, self._errors = request, {}

    def record(self, site: str, request: Request, error: SiteError) -> None:
        """Record a site's error, unless its reply is late."""
        if request == self._request:
            self._errors[site] = error

    def all_raised(self, sites: Sequence[str]) -> bool:
        """Whether each of these sites raised. A site with an injected fault has not run its task."""
        return bool(self._errors and sites) and all(site in self._errors for site in sites)

    def explain(self, err: TooFewSitesError, sites: Sequence[str], *, is_in_round: bool) -> None:
        """Put the first site's exception into the error that ends the run."""
        if not (self._errors and self._request):
            return
        site, error = min(self._errors.items())
        if self._request.round and self.all_raised(sites) and is_in_round:
            err.message = f"round {self._request.round}: the task failed at every site"
        elif self.all_raised(sites) and isinstance(operation_of(self._request), CountClasses):
            err.message = "the task failed at every site"  # a count only happens to be the first to read the data
        if error.message not in err.message:
            err.message += f"; {site}: {error.message}"
        err.args, err.__cause__ = (err.message,), error
        err.hint = error.hint or "correct the task or its data, and start the simulation again"
