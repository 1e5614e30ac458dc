"""Rebuilds a script's exception in the site's process, so that it is redacted and located as a task's is.

``fl.disclosure`` checks the names of the class, the file and the module against the submitted source.
"""

from __future__ import annotations

import builtins
import sys
import types

from fl.errors import FaultError, TaskError
from fl.system.standalone import fedfleet_refusals
from fl.tasks.script.command import SUPPLIED
from fl.tasks.script.messages import Message, malformed
from fl.tasks.script.supplied import fedfleet_script

_MAX_CLASSES = 20
_MAX_FRAMES = 200
_FAULTS = (
    *("devices", "few_steps", "layer_copy", "model_copy", "optimiser_copy"),
    *("proximal", "records", "resized", "sharded", "stopping", "unlisted"),
    *("pooled_late", "pooled_other"),
)
"""They end the run, because they would exclude the site from every round."""


def rebuild(message: Message) -> Exception:
    """Return the exception that a launcher's message describes."""
    text = message.field("text", str)
    try:
        error = _exception(message.field("classes", list)[:_MAX_CLASSES], text)
        error.__traceback__ = _traceback(message.field("frames", list)[-_MAX_FRAMES:])
    except (TypeError, ValueError, OverflowError):
        return malformed()
    if isinstance(error, ImportError):
        error.name = str(message.header.get("module") or "")
    if isinstance(error, OSError) and message.header.get("filename"):
        error.filename = str(message.header["filename"])
    if message.header.get("refusal"):
        setattr(error, fedfleet_refusals.MARK, str(message.header["refusal"]))
    problem = fedfleet_script.PROBLEMS.get(str(message.header.get("problem")))
    if problem is None:
        return error
    kind = FaultError if message.header["problem"] in _FAULTS else TaskError
    return kind(text, public=problem).with_traceback(error.__traceback__)


def _exception(class_names: list[str], text: str) -> Exception:
    """Create an exception whose classes have these names, up to the first built-in one."""
    own_names = []
    base: type[Exception] = Exception
    for name in class_names:
        candidate = getattr(builtins, name, None)
        if isinstance(candidate, type) and issubclass(candidate, Exception) and candidate is not ExceptionGroup:
            base = candidate
            break
        own_names.append(name)
    members = {"__str__": lambda _: text, "__module__": "__main__"}
    for name in [base.__name__, *reversed(own_names)]:
        base = type(name, (base,), members)
    return base.__new__(base)


def _traceback(frames: list[tuple[str, int, str]]) -> types.TracebackType | None:
    """Create a traceback with these files, lines and functions. Only a frame can carry a file's name."""
    template = compile("sys._getframe()", "", "eval")
    inner = None
    for filename, line, function in reversed(frames):
        if filename.startswith(str(SUPPLIED)):
            continue
        code = template.replace(co_filename=filename, co_name=function)
        frame = eval(code, {"sys": sys, "__name__": "__main__"})  # noqa: S307  # the code is the template's
        inner = types.TracebackType(inner, frame, -1, line)
    return inner
