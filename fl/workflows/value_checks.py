"""Ends a new run if its yes/no map is ambiguous at a site; see ``fl.data.tables.yes_no``.

Evaluations of stored models, and runs that began without this check only get the site's warning.
"""

from __future__ import annotations

from fl import disclosure
from fl.errors import FaultError, RunError
from fl.journal import upgrade
from fl.journal.state import RunState
from fl.protocol.operations import FetchBase, Initialise, Ping, Preparation, operation_of
from fl.protocol.port import Failure, Reply
from fl.protocol.tags import Tag, has_tag
from fl.runfile import RunConfig


class ValueChecks:
    """The ``Exchange.screen`` of a run that trains, fits or describes.

    Raises:
        RunError: If the map of a private run is ambiguous, because its sites must not report which values they have.
    """

    def __init__(self, config: RunConfig, state: RunState) -> None:
        from fl.data.tables import yes_no  # imports the table readers, which only a running engine needs

        name = config.task["name"]
        self._is_new = state.created is None or upgrade.refuses_ambiguous_values(state.created.fedfleet)
        question = "" if ":" in name else yes_no.question_of_task(config.task)
        self._refusals: dict[str, str] = {}
        """By site. A site that has cached its data does not repeat its warning."""
        if self._is_new and question and config.privacy:
            raise RunError(question)

    def __call__(self, reply: Reply) -> Reply:
        if reply.failure:
            return reply
        for warning in reply.warnings:
            if self._is_new and has_tag(warning, Tag.UNDECIDED_VALUE):
                self._refusals[reply.site] = warning
        reads_no_values = Ping | Initialise | FetchBase | Preparation
        if reply.site not in self._refusals or isinstance(operation_of(reply.request), reads_no_values):
            return reply
        fault = FaultError(self._refusals[reply.site], public=True)
        failure = Failure(code="task_failed", reason=disclosure.redact_error(fault), cause=fault.cause)
        return Reply(site=reply.site, request=reply.request, failure=failure)
