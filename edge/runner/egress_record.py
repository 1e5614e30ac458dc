"""Collects what the egress log says about one task's reply, and appends the entry."""

from __future__ import annotations

import contextlib
import json
from pathlib import Path

from edge.home import Home
from edge.owner import egress
from edge.owner.egress import withheld
from edge.owner.egress.entries import record_withheld
from edge.request import SiteRequest
from edge.runner import reply_texts
from edge.runner.task import clientapp
from edge.runner.task_permit import TaskPermit
from edge.runner.withdrawal import WithdrawnError
from edge.site_file import SiteFile
from fl import disclosure
from fl.causes import Reason
from fl.errors import FLError
from fl.policy.row_selections import selections_of
from fl.privacy.ledger import note_unprotected
from fl.protocol.approval import is_pending
from fl.protocol.release import Release
from fl.tasks import registry


class EgressRecord:
    """One task's entry. The runner sets the attributes as the task proceeds, and can log a reply at any point.

    Args:
        home: The state directory.
        site: The site's configuration.
        permit: The task's request and admission.
    """

    def __init__(self, home: Home, site: SiteFile, permit: TaskPermit) -> None:
        self._home = home
        self._site = site
        self._permit = permit
        self.refusal: Reason | None = None
        """Why the runner has refused the task, as reported to the centre."""
        self.is_from_app = False
        """Whether the app wrote the reply. The output file cannot show that, because the app controls it."""
        self.release: Release | None = None
        """The app's description of its reply. It counts only with ``is_from_app``."""
        self.own_release: Release | None = None
        """The runner's description of a reply that it has written itself."""
        self.is_repeated = False
        """Whether the reply is a stored one."""

    @property
    def is_pending(self) -> bool:
        """Whether the task was refused because its study waits for the owner's approval."""
        return self.refusal is not None and is_pending(self.refusal.cause)

    def log_reply(self, answered: Path) -> None:
        """Append the reply in an output file to the egress log.

        Raises:
            StorageError: If the write fails. The reply must then not be sent.
        """
        request = self._permit.request
        admission = self._permit.admission
        reply = clientapp.read_reply(answered)
        release = self.release if self.is_from_app else self.own_release
        if self.is_from_app and release is None and not request.is_run_file:
            self._note_unprotected_app()
        refused = self.refusal or Reason("")
        egress.record(
            self._home,
            request,
            dataset=admission.dataset.name if admission else request.study.dataset,
            release=release,
            bytes_sent=clientapp.size_of(answered, reply),
            refusal=refused.text,
            error="" if self.refusal else reply.failure,
            is_from_app=self.is_from_app,
            texts=reply_texts.read(answered),
            figures=reply_texts.read_figures(answered),
            study_id=self._permit.study_id if admission else refused.study,
            approval=self._approval(),
            selections=_selections(request),
            is_repeated=self.is_repeated,
            granted=self._granted(),
        )
        refusal = refused.text or (release.refusal if release else "")
        # A masked update that has left can still be summed, although the site refuses the remaining stages.
        if refusal and (request.job is None or request.job.request.stage in ("agree", "unmask")):
            withheld.note_open_sums(self._home, refusal, run_id=request.run_id)

    def log_withdrawal(self, withdrawal: WithdrawnError) -> None:
        """Log that the task's result was withheld; raises ``StorageError``."""
        reason = disclosure.public(withdrawal.refusal)
        record_withheld(self._home, self._permit.request, withdrawal.outcome, reason, study_id=self._permit.study_id)

    def _note_unprotected_app(self) -> None:
        """Enter a reply in the privacy ledger that has bypassed the pipeline, which would have done that."""
        request = self._permit.request
        admission = self._permit.admission
        if admission and self._home.secagg.is_dir():
            run = request.study.run or str(request.run_id)
            note_unprotected(self._home.secagg, admission.access.budget, run, "a Flower app's own code")

    def _approval(self) -> str:
        admission = self._permit.admission
        if admission is None or self.refusal:
            return ""
        return "owner" if admission.approval and admission.approval.is_approved else "policy"

    def _granted(self) -> str:
        grant = self._permit.grant
        if grant is None:
            return ""
        if not grant.is_confined and self._site.pods is None:
            return "everything"
        return "network" if grant.has_network else ""


def _selections(request: SiteRequest) -> list[str]:
    """Describe how a request selects and recodes rows; nothing if its settings are malformed."""
    with contextlib.suppress(FLError, TypeError, ValueError, RecursionError, OverflowError):
        task = dict(request.job.task) if request.job else {}
        if task.get("name") not in registry.ANALYSES:
            task["name"] = ""  # creating the task could import torch into the runner
        return [
            f"{it.key} {it.column} = {json.dumps(it.value)}" if it.description.endswith("...") else it.description
            for it in selections_of(task, request.split)
        ]
    return []
