"""The interface between the round engine and its transport: ``Sites``, with ``Request`` and ``Reply``.

It is implemented over Flower's Grid (``fl.flower.grid.grid_sites``), by in-process sites (``simulations``), and by
faulty sites in tests. An implementation may deliver replies in any order, late, or never.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, Literal, Protocol, runtime_checkable

from fl.arrays import ArrayFile, Arrays
from fl.causes import Cause, Reason
from fl.protocol.hours import Spans
from fl.protocol.release import Release
from fl.secagg.sidevector import EVALUATION as EVALUATION
from fl.secagg.vectors import Pieces

Phase = Literal["initialise", "train", "evaluate", "secagg", "measure"]


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Request:
    """A request in its wire format; ``fl.protocol.operations`` builds and decodes it.

    Attributes:
        phase: ``initialise``: initial parameters for the seed; ``train``: an update; ``evaluate``: metrics;
            ``secagg``: a stage of secure aggregation, one of which includes training; ``measure``: the answer to a
            query, or a data check if there is no query.
        round: Round number, 0 for ``initialise``.
        attempt: From 1; distinguishes requests of one round.
        seed: The round's seed; a site derives its own from it and its id.
        options: Settings for the sites, such as ``{"proximal_mu": 0.1}``.
        stage: The stage of secure aggregation, or empty.
        cohort: The size of the round's cohort according to the server; 0 if unspecified.
    """

    phase: Phase
    round: int
    attempt: int
    seed: int
    options: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    stage: str = ""
    cohort: int = 0


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Failure:
    """The reason why a site returned no result.

    Attributes:
        code: Machine-readable: ``task_failed``, ``site_lost``, ``refused``, ``malformed``, …
        reason: One human-readable line.
        until_s: The Unix time from which the site is available again, if the only obstacle is its training window or
            a daily quota. Such a reply does not count as a failure.
        cause: Set if the run treats this failure specially.
        study: The ID of the study that waits for its owner, or that the owner has refused.
    """

    code: str
    reason: str
    until_s: float | None = None
    cause: Cause | None = None
    study: str = ""

    @classmethod
    def of(cls, code: str, reason: Reason) -> Failure:
        """Return the failure with a reason's text and facts."""
        return cls(code=code, reason=reason.text, until_s=reason.until_s, cause=reason.cause, study=reason.study)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Reply:
    """One site's reply to one request: arrays and metrics, or a failure.

    Attributes:
        site: The site's id.
        request: The request that is answered.
        num_examples: The number of examples behind the metrics and the update.
        metrics: Means over those examples.
        sums: Sums over those examples, for metrics that are not means; see ``fl.metrics.pooled``.
        arrays: The update (local minus global), or the initial parameters; ``None`` after ``evaluate``. Valid only
            until the next reply is read, so that one reply is in memory at a time.
        report: Diagnostics, such as the device and samples per second.
        payload: The site's message for this stage of secure aggregation.
        vector: The masked vector, whole or in chunks of bytes; valid as long as ``arrays``.
        failure: Set if there is no result; the fields before ``report`` are then meaningless.
        refusal_cause: The cause of a refusal that is in ``payload``, whose signed format has no field for it.
        warnings: Data warnings, redacted so that they may leave the site; see ``fl.data.data_warnings``.
        fingerprint: The fingerprint of the data that the site read; see ``fl.tasks.data.fingerprints``.
        release: What the reply discloses, for the site's egress log. It is never sent to the centre.
    """

    site: str
    request: Request
    num_examples: int = 0
    metrics: Mapping[str, float] = dataclasses.field(default_factory=dict)
    sums: Mapping[str, float] = dataclasses.field(default_factory=dict)
    arrays: Arrays | None = None
    report: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    payload: bytes = b""
    vector: Pieces | None = None
    failure: Failure | None = None
    refusal_cause: Cause | None = None
    warnings: tuple[str, ...] = ()
    fingerprint: str = ""
    release: Release | None = dataclasses.field(default=None, compare=False)


@runtime_checkable
class ReportsTrainingWindows(Protocol):
    """A transport that knows the sites' training windows before any request is sent."""

    def hours(self) -> Mapping[str, Spans | None]:
        """Return each site's windows for the next days; a site that is missing or ``None`` is always available."""
        ...


@runtime_checkable
class ReportsWindowChanges(Protocol):
    """A transport that can detect changes to the sites' training windows."""

    def allowing(self, sites: Collection[str], now_s: float) -> Collection[str]:
        """Return those of ``sites`` that currently report an open training window; none if that is unknown."""
        ...


@runtime_checkable
class Amendable(Protocol):
    """A transport that can override task settings at the sites; see ``fl.workflows.standardisation``."""

    def amend(self, agreed: Mapping[str, Any]) -> None:
        """Override these keys of the run file's ``[task]`` in all later requests; ``None`` removes a key."""
        ...


@runtime_checkable
class SplitAware(Protocol):
    """A port that can pass a run's train/evaluation split method on to the sites."""

    def use_split(self, method: str) -> None:
        """Set ``Site.split`` for all later requests."""
        ...


@runtime_checkable
class Prefetches(Protocol):
    """A transport whose sites can download a model before the request that needs it."""

    def prefetch(self, model: ArrayFile) -> None:
        """Announce this model with the next request, and keep it available until a request is sent with a model."""
        ...


@runtime_checkable
class OutlivesEngine(Protocol):
    """A transport whose sites keep working while the engine restarts, unlike simulated sites."""

    outlives_engine: bool


class Sites(Protocol):
    """The sites of a federation, by id."""

    def online(self) -> Sequence[str]:
        """Return the sites that are online, sorted."""
        ...

    def ask(
        self,
        sites: Sequence[str],
        request: Request,
        model: ArrayFile | None,
        payloads: Mapping[str, bytes] | None = None,
    ) -> None:
        """Send a request to sites, each with its own payload if given, and return without waiting.

        An unreachable site eventually yields a reply with a failure; no exception is raised for it.
        """
        ...

    def replies(self, timeout_s: float) -> Iterable[Reply]:
        """Yield the replies received since the last call, waiting up to ``timeout_s`` for the first."""
        ...
