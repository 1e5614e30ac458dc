"""The exception hierarchy. Each class defines the exit status of the ``fl`` command.

::

    FLError                     1  failure
    ├── InputError              2  invalid input; nothing was started or changed
    │   ├── ConfigError            in a run file, an option or a value
    │   ├── RefusedError           refused by the centre, a site or its policy
    │   │   └── NotNowError        … until a later time: training window, daily limit
    │   ├── TaskError              an unknown task, or data that does not fit it
    │   │   └── FaultError         … so that the result would be wrong; it ends the run
    │   └── JournalError           a journal that is corrupt or unreadable
    ├── BusyError               1  a lock or port is in use
    │   └── AliasMovedError        a promotion found the alias at another model than expected
    ├── StorageError            1  the disk is full or not writable
    ├── ProcessError            1  a child process exited
    ├── RunError                1  the run ended without its final model
    │   ├── BudgetError         5  because the privacy budget was spent; the last model is kept
    │   └── TooFewSitesError    3  because too few sites took part
    ├── SitesError              3  the command failed at some sites
    └── UnreachableError        4  a server did not respond

Success is 0, and an interrupt is 130. Any other exception is a bug, and is printed with its traceback.

Messages may be reworded. Programs and tests use an error's class, ``code`` and ``key``, which are stable.
"""

from __future__ import annotations

import functools
import re
from typing import Any, ClassVar, Literal

from fl.causes import Cause


class FLError(Exception):
    """Base class of fedfleet's errors: one lower-case line with the value and location at fault, no full stop.

    Args:
        message: The cause and its location.
        hint: The command or change that fixes it, if any. It must not contain a site's data.
        public: For an error raised at a site, the text that the centre may receive instead of the message. It may
            quote the run file, but no data value, file name or other library's message. ``True`` if the message
            itself is safe. See ``fl.disclosure``.
        code: A stable name for the cause, such as ``unknown_key``, if the class has several causes.
        key: The dotted configuration key at fault, or the key of the policy that refused.
        cause: Set if a run, the scheduler or a report treats this error specially. Unlike ``code``, it is sent with
            the message; see ``fl.causes``.
    """

    exit_status: ClassVar[int] = 1
    is_public: ClassVar[bool] = False
    """Whether all messages of this class may leave a site unchanged."""
    public: str | None = None
    key: str | None = None
    cause: Cause | None = None

    def __init__(
        self,
        message: str,
        *,
        hint: str | None = None,
        public: str | Literal[True] | None = None,
        code: str | None = None,
        key: str | None = None,
        cause: Cause | None = None,
    ) -> None:
        super().__init__(message)
        self.message = message
        self.hint = hint
        if public:
            self.public = message if public is True else public
        if code:
            self.code = code
        if key:
            self.key = key
        if cause:
            self.cause = cause

    @functools.cached_property
    def code(self) -> str:
        """The stable name of the cause. The default comes from the class: ``not_now`` for ``NotNowError``."""
        name = "Failed" if type(self) is FLError else type(self).__name__.lstrip("_").removesuffix("Error")
        return re.sub(r"(?<=[a-z])(?=[A-Z])", "_", name).lower()

    @property
    def message_with_hint(self) -> str:
        """The message, followed by a semicolon and the hint if there is one."""
        return f"{self.message}; {self.hint}" if self.hint else self.message

    def __reduce__(self) -> tuple[Any, ...]:
        # The default calls the constructor with the message alone, which fails for subclasses with other parameters.
        return _restore, (type(self), self.args), vars(self)

    def as_dict(self) -> dict[str, object]:
        """Return the error for JSON output: ``error``, ``class``, ``code``, ``key``, ``hint`` and ``exit_status``."""
        return {
            "error": self.message,
            "class": type(self).__name__,
            "code": self.code,
            "key": self.key,
            "hint": self.hint,
            "exit_status": self.exit_status,
        }


def _restore(cls: type[FLError], args: tuple[object, ...]) -> FLError:
    return cls.__new__(cls, *args)


def cause_of(err: BaseException) -> Cause | None:
    """Return the cause that an exception states, if it is one of fedfleet's errors."""
    return err.cause if isinstance(err, FLError) else None


class InputError(FLError):
    """Invalid input; nothing was started or changed."""

    exit_status = 2


class ConfigError(InputError):
    """An invalid key or value in a file or option."""


class RefusedError(InputError):
    """The centre, a site or its owner's policy refused a request. The requester receives the reason."""

    is_public = True
    study = ""
    """The ID of the study that waits for its owner, or that the owner has refused."""


class NotNowError(RefusedError):
    """A site's policy allows the request only later: in a training window, or after a daily limit resets.

    Args:
        message: The cause and its location.
        until_s: The Unix time, by the site's clock, from which it is allowed; ``None`` if there is no such time.
        code: As for ``FLError``.
        key: The key of the policy that refused.
        cause: As for ``FLError``.
        study: The ID of the study that waits for its owner.
    """

    def __init__(
        self,
        message: str,
        *,
        until_s: float | None,
        code: str | None = None,
        key: str | None = None,
        cause: Cause | None = None,
        study: str = "",
    ) -> None:
        super().__init__(message, code=code, key=key, cause=cause)
        self.until_s = until_s
        self.study = study


class TaskError(InputError):
    """A task that does not exist, or data that does not fit it."""


class FaultError(TaskError):
    """A site's task or data would make the result wrong. The run ends, because omitting the site is a bias too.

    A fault that depends on records is raised by ``fl.data.data_warnings.refuse``.
    """

    cause = Cause.FAULT


class JournalError(InputError):
    """A journal that is corrupt, not fedfleet's, or from a newer version."""


class BusyError(FLError):
    """A lock or port is in use by another process."""


class AliasMovedError(BusyError):
    """A promotion found the alias at another model than expected, and left it unchanged."""

    @classmethod
    def of(cls, alias: str, expected: int, current: int | None) -> AliasMovedError:
        """Return the error for an alias; ``expected`` is 0 if it should not have existed."""
        wanted, found = (f"model {number}" if number else "no model" for number in (expected, current))
        return cls(
            f"the alias {alias} points at {found}, but {wanted} was expected; it was not changed",
            hint="check the alias's current model, then repeat the promotion",
        )


class StorageError(FLError):
    """The disk is full or not writable. Data that was already committed is intact."""

    public = "a file cannot be read or written; see the site's log"


class ProcessError(FLError):
    """A child process exited, or never became ready."""


class RunError(FLError):
    """The run ended without its final model."""


class BudgetError(RunError):
    """The sites' privacy budget was spent before the last round. The last committed model is kept."""

    exit_status = 5


class TooFewSitesError(RunError):
    """Fewer sites than the quorum took part, for longer than the run waits."""

    exit_status = 3


class SitesError(FLError):
    """The command finished, but failed at some sites."""

    exit_status = 3


class UnreachableError(FLError):
    """A server did not respond."""

    exit_status = 4
