"""The values that pass through a site's pipeline: the job that goes in, and the result that comes out."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import numpy.typing as npt

from fl.analyses import query as _  # noqa: F401  # registers the query of analyses
from fl.arrays import Arrays
from fl.errors import ConfigError
from fl.policy.request import DecodedRequest
from fl.protocol.release import Release
from fl.protocol.site_state import StateRef

if TYPE_CHECKING:
    from fl.worker.privacy import PrivateSite
    from fl.worker.secagg import SecureSite


@dataclasses.dataclass(kw_only=True)
class WorkerJob(DecodedRequest):
    """One request at one site."""

    secure: SecureSite | None
    private: PrivateSite | None
    run: str
    """Identifies the run in the privacy ledger if the request has no privacy terms."""
    release: Release
    """What the job has disclosed and spent so far; the pipeline's stages replace it."""
    state_ref: StateRef | None = None
    """The version of the site's state to use, if the run has site state."""
    state_warning: str = ""
    """Set if the site lacks that version, and may continue without it."""
    pair_keys: dict[str, bytes] = dataclasses.field(default_factory=dict, repr=False)
    """In a masked comparison: the key that the site shares with each other site of the session."""

    @property
    def model(self) -> Arrays:
        """The global model.

        Raises:
            ConfigError: If none came with the request.
        """
        if self.arrays is None:
            raise ConfigError("no global model came with the request", public=True)
        return self.arrays


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    """What a job computed. The first five fields become those of an unmasked ``Reply``."""

    num_examples: int = 0
    metrics: Mapping[str, float] = dataclasses.field(default_factory=dict)
    """Means over the examples, such as the loss."""
    sums: Mapping[str, float] = dataclasses.field(default_factory=dict)
    """Sums over the examples, from which the server computes metrics that are not means; see ``fl.metrics.pooled``."""
    arrays: Arrays | None = None
    report: Mapping[str, Any] = dataclasses.field(default_factory=dict)

    vector_P: npt.NDArray[Any] | None = None
    """The numbers to mask or to add noise to, or the answer to a query."""
    effort: float = 1.0
    """The epochs that the site trained, as a multiple of ``training.epochs``; see ``round.work = "equal_time"``."""
    rows: int = 0
    """The number of rows or examples behind the result."""
    is_counted: bool = True
    """False if ``rows`` is only a stated weight, or the length of something else than a dataset."""
    people: int | None = None
    """The number of distinct people in those rows, if known."""
    division: str = ""
    """Digest of how ``privacy.rounds_each`` partitions the site's records; see ``Charge.division``."""
    withheld: str = ""
    """Why the policy removed a part of the result."""
    noised: bytes | None = None
    """An unmasked private answer with its noise, as the ledger stores it."""
