"""Keeps a new run from using a site at which its yes/no map is ambiguous; see ``fl.data.tables._yes_no``.

Queries, evaluations of stored models, and runs that an earlier release began only get the site's warning.
"""

from __future__ import annotations

import dataclasses

from fl.config._task_specs import spec_of
from fl.errors import RunError
from fl.journal.state import RunState
from fl.protocol._causes import Cause, has_cause
from fl.protocol.operations import FetchBase, Initialise, Ping, operation_of
from fl.protocol.port import _VALUE_CHECKS, Failure, Reply
from fl.runfile import RunConfig

_OLDER_SITE = (
    "the site runs an older release, which does not check the codes of task.event, and does not tie times that differ "
    "only by rounding errors; upgrade it, or check its codes and round computed times"
)


class ValueChecks:
    """The ``Exchange.screen`` of a run that trains or fits.

    Raises:
        RunError: If the map of a private run is ambiguous, because its sites must not report which values they have.
    """

    def __init__(self, config: RunConfig, state: RunState) -> None:
        from fl.data.tables import _yes_no  # imports the table readers, which only a running engine needs

        name = config.task["name"]
        self._is_new = not (state.created and state.created.fedfleet.startswith(("0.1.", "0.2.")))
        self._question = "" if ":" in name else _yes_no.question_of_task(config.task)
        self._has_times = spec_of(config.task).outcome == "time" and not config.privacy
        self._refusals: dict[str, str] = {}
        """By site. A site that has cached its data does not repeat its warning."""
        if self._is_new and self._question and config.privacy:
            raise RunError(self._question)

    def __call__(self, reply: Reply) -> Reply:
        if reply.failure:
            return reply
        if _VALUE_CHECKS not in reply.capabilities:
            if self._question:
                asked = f"{self._question} (the site's release cannot check whether the value occurs)"
                reply = dataclasses.replace(reply, warnings=(*reply.warnings, asked))
            elif self._has_times:
                reply = dataclasses.replace(reply, warnings=(*reply.warnings, _OLDER_SITE))
        for warning in reply.warnings:
            if self._is_new and has_cause(warning, Cause.UNDECIDED_VALUE):
                self._refusals[reply.site] = warning
        if reply.site not in self._refusals or isinstance(operation_of(reply.request), Ping | Initialise | FetchBase):
            return reply
        failure = Failure(code="refused", reason=self._refusals[reply.site])
        return Reply(site=reply.site, request=reply.request, failure=failure, capabilities=reply.capabilities)
