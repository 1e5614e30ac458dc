"""What the gateway remembers about the progress of one unanswered message."""

from __future__ import annotations

import dataclasses
import time

from fl.link import link_pb2 as link
from fl.protocol.activity import State
from fl.protocol.pod_room import AWAITED

SILENT_AFTER_S = 30.0
"""Three of a site's report intervals."""
REPORTED_STATES = (State.QUEUED, State.STARTING, State.WORKING, State.SILENT)


@dataclasses.dataclass(slots=True)
class Progress:
    """The site's last report on a message, and the history of its state; see ``server.activity.SiteRequest``."""

    submitted_s: float = dataclasses.field(default_factory=time.time)
    reported: State = State.STARTING
    reported_at: float = dataclasses.field(default_factory=time.monotonic)
    """The monotonic time of that report, or else of the first delivery."""
    fraction: float | None = None
    state: State | None = None
    since_s: float = 0.0
    started_s: float | None = None
    working_s: float | None = None
    busy_with: int = 0
    waits_for: str = ""

    def note_report(self, report: link.RequestState) -> None:
        """Apply a site's report, which is untrusted."""
        if report.state not in REPORTED_STATES:
            return
        if (self.reported, report.state) != (State.WORKING, State.STARTING):
            self.reported = State(report.state)
        self.reported_at = time.monotonic()
        self.waits_for = report.waits_for if report.waits_for in AWAITED else ""
        if report.HasField("tenths"):
            self.fraction = max(self.fraction or 0.0, min(report.tenths, 10) / 10)

    def claimed_state(self) -> State:
        """Return the state that the site has reported, unless that was too long ago."""
        return self.reported if time.monotonic() - self.reported_at < SILENT_AFTER_S else State.SILENT

    def enter(self, state: State, busy_with: int = 0) -> None:
        """Set the state that the gateway has derived."""
        self.busy_with = busy_with if state is State.QUEUED else 0
        if state is self.state:
            return
        self.since_s = self.submitted_s if self.state is None else time.time()
        self.state = state
        if state in (State.QUEUED, State.BEHIND):
            self.started_s = self.working_s = None
        elif state is not State.SILENT:
            self.started_s = self.started_s or self.since_s
        if state is State.WORKING:
            self.working_s = self.working_s or self.since_s
