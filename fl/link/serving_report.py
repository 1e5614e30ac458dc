"""The part of a site's report that describes its served models. Nothing in it is a record's content."""

from __future__ import annotations

import dataclasses


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ServedModel:
    """One alias that the owner's policy allows.

    Attributes:
        project: The alias's project.
        alias: The alias.
        active: The version that answers requests; 0 for none.
        previous: The version that is retained for a rollback; 0 for none.
        latest: The newest version that the site was assigned; 0 for none.
        state: The state of ``latest``: ``waiting``, ``downloading``, ``loading``, ``shadow``, ``active``, ``refused``,
            ``failed`` (it never became active), ``rolled_back`` (by the site) or ``withdrawn`` (by the centre).
        reason: Why it is waiting, was refused, failed or was rolled back.
        since_s: Unix time at which it entered this state.
        has_traffic: Whether the active version has answered at least one window of requests.
        requests: Requests to the active version. This and the following are ``None`` without ``serving.share_metrics``.
        errors: Those with a server error or a non-finite output.
        p95_ms: The 95th percentile of their latency.
        drift: The inputs that have drifted from the site's baseline; ``score`` stands for the output.
    """

    project: str
    alias: str
    active: int = 0
    previous: int = 0
    latest: int = 0
    state: str = ""
    reason: str = ""
    since_s: float = 0.0
    has_traffic: bool = False
    requests: int | None = None
    errors: int | None = None
    p95_ms: float | None = None
    drift: tuple[str, ...] | None = None
