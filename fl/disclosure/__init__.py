"""Redacts errors before they leave a site. This module alone decides which text the centre receives.

The site's own log and ``fl site status`` show the full error, with file, row and value. The centre receives only text
from the run file or from fedfleet's code, because it stores errors in journals, reports and databases. A message is
sent to the centre if

* the error has a public text: ``TaskError("b.csv: age is 'x' in row 7", public="row 7: age is not a number")``, or
  ``public=True`` if the message itself is safe, or
* its class sets ``is_public``, as policy refusals do.

Hints never contain data, and accompany a message that is sent unchanged. For any other exception, such as one from a
library or a custom task, the centre receives the class name and an error code that identifies it in the site's log.
Unless differential privacy applies, callers add the file and line in the researcher's own code (``with_location``).
The names of classes, files and modules are checked against source code; see ``fl.disclosure.bundle_source``.

Unless the policy sets ``data.row_numbers``, ``without_row_numbers`` is applied to every error and warning in a reply.
"""

from __future__ import annotations

import contextlib
import hashlib
import logging
import os
import re
import traceback
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from pathlib import Path, PurePath

from fl.causes import Cause, Reason, site_cause
from fl.disclosure.bundle_source import BundleSource, causes_of
from fl.errors import FaultError, FLError, NotNowError, RefusedError, StorageError, cause_of
from fl.system.files.file_errors import lacks_space, paths_in
from fl.system.standalone import fedfleet_refusals

log = logging.getLogger(__name__)

simulated: ContextVar[Callable[[BaseException], str] | None] = ContextVar("simulated", default=None)
"""Replaces ``redact_error`` while a simulated site computes. Only the simulator sets it; no request or setting can."""

_app_directory: ContextVar[Path | None] = ContextVar("app directory", default=None)
_adds_locations: ContextVar[bool] = ContextVar("adds locations", default=False)

_ROW_NUMBERS = re.compile(
    r"(?<!column )\b(row|line|record|example)(s?)(?: number| no\.| index)?[ :=#]+"
    r"(\[)?\d+(?:(?:,? (?:and|to|or) |, ?|-)\d+)*(?(3)\]?)",
    re.IGNORECASE,
)


def redact_error(err: BaseException) -> str:
    """Log the full error at the site, and return one line that is safe to send to the centre."""
    if describe := simulated.get():
        return describe(err)
    code = code_of(err)
    if isinstance(err, FLError):
        log.error("%s (%s)", private(err), code)
    else:
        log.error("%s (%s)", private(err), code, exc_info=err)
    reason = public(err)
    return with_location(reason, err) if _adds_locations.get() else reason


@contextlib.contextmanager
def capture_errors() -> Iterator[list[str]]:
    """Collect the errors that ``redact_error`` logs during the block, one line each."""
    handler = _CollectingHandler()
    log.addHandler(handler)
    try:
        yield handler.lines
    finally:
        log.removeHandler(handler)


class _CollectingHandler(logging.Handler):
    def __init__(self) -> None:
        super().__init__()
        self.lines: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.lines.append(record.getMessage())


def public(err: BaseException) -> str:
    """Return one line about an error that is safe to send to the centre. A fault's says that it is one."""
    text = _public_text(err)
    return f"the result would be wrong: {text}" if isinstance(err, FaultError) else text


def public_cause(err: BaseException) -> Cause | None:
    """Return the cause that accompanies an error's public text to the centre."""
    if isinstance(err, StorageError) and lacks_space(err):
        return Cause.DISK_FULL
    return site_cause(cause_of(err))


def reason_for(err: BaseException, text: str) -> Reason:
    """Return the reason of an error reply: a text that may leave the site, with the error's public facts."""
    return Reason(
        text,
        public_cause(err),
        until_s=err.until_s if isinstance(err, NotNowError) else None,
        study=err.study if isinstance(err, RefusedError) else "",
    )


def _public_text(err: BaseException) -> str:
    if isinstance(err, FLError):
        if err.public and err.public != err.message:
            return _join_lines(err.public)
        if err.public or err.is_public:
            return private(err)
    source = BundleSource(_app_directory.get())
    what = source.class_name(err)
    if isinstance(err, ModuleNotFoundError) and err.name:
        module = source.failed_module(err) or source.failed_dependency(err)
        if module:
            what += f", {module} is not installed"
    return what + _refusal_in(err) + _log_reference(err)


def _refusal_in(err: BaseException) -> str:
    """Return what follows the class of an error that the confinement has caused."""
    key = fedfleet_refusals.key_of(err)
    return f" ({fedfleet_refusals.EXPLANATIONS[key]})" if key else ""


def _log_reference(err: BaseException) -> str:
    return f": see the site's log, error code {code_of(err)}"


@contextlib.contextmanager
def running_app(directory: Path) -> Iterator[None]:
    """Declare the directory with the code that the centre has sent, for ``with_location``."""
    token = _app_directory.set(directory.resolve())
    try:
        yield
    finally:
        _app_directory.reset(token)


@contextlib.contextmanager
def adding_locations(*, is_allowed: bool) -> Iterator[None]:
    """Apply ``with_location`` to errors that the block reports instead of raising, as a data check does."""
    token = _adds_locations.set(is_allowed)
    try:
        yield
    finally:
        _adds_locations.reset(token)


def with_location(reason: str, err: BaseException) -> str:
    """Add the running app's innermost file and line, and its failed import, to a reason that has only an error code.

    Which line fails can depend on a record, as the code does, so do not call this under differential privacy.
    """
    reference = _log_reference(err)
    if not reason.endswith(reference):
        return reason
    source = BundleSource(_app_directory.get())
    location = source.location(err)
    if not location:
        return reason
    causes = causes_of(err)
    # fedfleet wraps an exception from the import of a task in its own class, which does not help to debug it.
    original = next((cause for cause in causes if not isinstance(cause, FLError)), err)
    name = source.class_name(original)
    what = reason.removesuffix(reference) if original is err else name + _refusal_in(err)
    for cause in causes:
        if module := source.failed_module(cause):
            is_missing = isinstance(cause, ModuleNotFoundError)
            what = f"{name}, {module} is not installed" if is_missing else f"{name}, an import from {module} failed"
        elif _is_missing_from_app(cause):
            what = f"{name}, a file is not in the project (list it in code.files)"
    return _join_lines(f"{what}{reference} (at {location})")


def _is_missing_from_app(err: BaseException) -> bool:
    """Whether a file was sought in the running project's directory. Its name stays here: a record may supply it."""
    directory = _app_directory.get()
    if not (directory and isinstance(err, FileNotFoundError)):
        return False
    with contextlib.suppress(OSError):  # the working directory was deleted
        if Path.cwd().is_relative_to(directory):
            return any(Path(os.path.abspath(path)).is_relative_to(directory) for path in paths_in(err)[:1])
    return False


def without_row_numbers(text: str) -> str:
    """Remove the positions of records, with which a run file's settings could locate a person and link their values.

    Example:
        >>> without_row_numbers("column age is empty in row 1,141; rows 7, 8 and 12 repeat it")
        'column age is empty in some row; some rows repeat it'
    """
    return _ROW_NUMBERS.sub(lambda found: f"some {found[1]}{found[2]}".lower(), text)


def public_traceback(err: BaseException) -> str:
    """Return an error's traceback with the redacted message, and without its causes."""
    frames = "".join(traceback.format_tb(err.__traceback__))
    name = BundleSource(_app_directory.get()).class_name(err)
    return f"Traceback (most recent call last):\n{frames}{name}: {public(err).removeprefix(f'{name}: ')}"


def private(err: BaseException) -> str:
    """Return the full error in one line. It must not leave the site."""
    if isinstance(err, FLError):
        return _join_lines(err.message_with_hint)
    return f"{type(err).__name__}: {_join_lines(str(err))}"


def _join_lines(text: str) -> str:
    """Join the lines, so that a message cannot forge a separate log entry. Spaces in quoted names are kept."""
    return " ".join(line.strip() for line in text.splitlines() if line.strip())


def code_of(err: BaseException) -> str:
    """Return eight hex digits that depend only on the exception's class and stack, and not on its message."""
    frames = traceback.extract_tb(err.__traceback__)
    places = [f"{PurePath(frame.filename).name}:{frame.lineno}" for frame in frames]
    return hashlib.sha256("\n".join([type(err).__qualname__, *places]).encode()).hexdigest()[:8]
