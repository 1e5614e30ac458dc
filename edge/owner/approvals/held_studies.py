"""The studies that wait because of a small difference from an earlier result, and the owner's releases.

::

    holds/DIGEST.json           why a study waits; written by the runner
    releases/DIGEST-VERSION     lets a study use one version of the data, or one cohort; written with an approval

``edge.runner.holds.small_changes`` enforces a hold from the data and the releases. The gate ignores holds, so that a
waiting run's next request examines the data again, and a training with the same settings continues.
``edge.runner.holds.cohort_holds`` enforces a ``CohortHold``. A study has one hold at a time.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
from pathlib import Path

from edge.home import Home
from fl.secagg import differencing
from fl.secagg.errors import SignatureError
from fl.secagg.identity import Identity, verify
from fl.system.files import write_atomic
from fl.system.files.file_errors import writing
from fl.system.text import counted

COHORT = "cohort"
"""Starts the version of a ``CohortHold``; ``Exposure.digest`` follows."""

_LABEL = "fedfleet data version release v1"
_REVEALED = {
    differencing.UPDATE: ("starts from the same model as an earlier run", "update"),
    differencing.METRICS: ("evaluates the same model as an earlier run", "metrics"),
    differencing.CLASS_COUNTS: ("counts the classes of the same data as an earlier run", "class counts"),
    differencing.INITIAL_TENSORS: ("builds its model from the same data as an earlier run", "initial tensors"),
}
_REVEALED_BY_QUERY = "asks about the same data or model as an earlier run", "statistics"


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Hold:
    """Why a study waits. It has no count, because a printed review may leave the site."""

    version: str
    """The keyed digest of the dataset. It must not appear in a log, a message or a reply."""
    min_cell: int
    since_s: float
    earlier_day: str
    """The UTC date of the first answer from the similar version."""
    runs: tuple[str, ...] = dataclasses.field(default=(), compare=False)
    """The runs that wait."""

    @property
    def risk(self) -> str:
        """The review's warning."""
        people = counted(self.min_cell, "person", "people")
        return (
            f"This study reads data in which fewer than {people} were added, removed or corrected since "
            f"an exact answer of {self.earlier_day}, so the difference between the results can reveal their records."
        )

    @property
    def gap(self) -> str:
        """The reason among those why a study needs a decision."""
        return (
            "the data has changed for only a few people (approvals.hold_small_changes); "
            "an approval releases only this version of the data, and only for this study"
        )


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class CohortHold:
    """Why a study waits whose cohort is too similar to an earlier one."""

    version: str
    kind: str
    """See ``Exposure``."""
    joined: tuple[str, ...]
    """The exposed sites that are in this cohort."""
    absent: tuple[str, ...]
    """Those that were only in the earlier one."""
    since_s: float
    runs: tuple[str, ...] = dataclasses.field(default=(), compare=False)
    """The runs that wait."""

    @property
    def exposed(self) -> str:
        """The names of the exposed sites."""
        return " and ".join([*self.joined, *self.absent])

    @property
    def risk(self) -> str:
        """The review's warning."""
        repetition, revealed = _REVEALED.get(self.kind, _REVEALED_BY_QUERY)
        changes = [*(f"with {site}" for site in self.joined), *(f"without {site}" for site in self.absent)]
        return (
            f"This study {repetition}, but {' or '.join(changes)}, so the difference between the results can reveal "
            f"the {revealed} of {self.exposed} alone. Approve it only if that is acceptable there."
        )

    @property
    def gap(self) -> str:
        """The reason among those why a study needs a decision."""
        return (
            f"its sites differ from an earlier run's only in {self.exposed} (secagg.similar_cohorts); "
            "after an approved run, later runs with the same sites do not ask again"
        )


def read(home: Home, digest: str) -> Hold | CohortHold | None:
    """Return a study's hold. A damaged one counts as none, because the runner writes it again."""
    try:
        fields = json.loads(_path(home, digest).read_bytes())
        fields = {key: tuple(value) if isinstance(value, list) else value for key, value in fields.items()}
        return CohortHold(**fields) if fields["version"].startswith(COHORT) else Hold(**fields)
    except (OSError, ValueError, TypeError, KeyError, AttributeError):
        return None


def of_id(home: Home, study_id: str) -> dict[str, Hold]:
    """Return the holds after a change of the data of the studies with this id, by digest."""
    digests = (path.stem for path in home.approvals.glob(f"holds/{study_id}*.json"))
    return {digest: hold for digest in digests if isinstance(hold := read(home, digest), Hold)}


def write(home: Home, digest: str, hold: Hold | CohortHold) -> None:
    """Store a study's hold; raises ``StorageError``."""
    _write(_path(home, digest), json.dumps(dataclasses.asdict(hold)))


def clear(home: Home, digest: str) -> None:
    """Delete a study's hold, which releases nothing."""
    with contextlib.suppress(OSError):
        _path(home, digest).unlink()


def release(home: Home, digest: str, hold: Hold | CohortHold | None, key: Identity | None) -> None:
    """Let a study use the version of the hold that its owner has seen, if any; raises ``StorageError``."""
    if hold is None:
        return
    signature = key.sign(_LABEL, digest, hold.version).hex() if key else ""
    _write(_release_path(home, digest, hold.version), signature)
    if read(home, digest) == hold:
        clear(home, digest)


def is_released(home: Home, digest: str, version: str, pinned_key: bytes | None) -> bool:
    """Return whether the owner has released a version for a study, with a signature if a key is pinned."""
    try:
        signature = bytes.fromhex(_release_path(home, digest, version).read_text())
        if pinned_key:
            verify(pinned_key, signature, "the owner", _LABEL, digest, version)
    except (OSError, ValueError, SignatureError):
        return False
    return True


def released_cohorts(home: Home, digest: str, pinned_key: bytes | None) -> tuple[str, ...]:
    """Return the ``Exposure.digest`` of each cohort that the owner has released for a study."""
    versions = sorted(path.name.partition("-")[2] for path in home.approvals.glob(f"releases/{digest}-{COHORT}*"))
    return tuple(version.removeprefix(COHORT) for version in versions if is_released(home, digest, version, pinned_key))


def _path(home: Home, digest: str) -> Path:
    return home.approvals / "holds" / f"{digest}.json"


def _release_path(home: Home, digest: str, version: str) -> Path:
    return home.approvals / "releases" / f"{digest}-{version}"


def _write(path: Path, text: str) -> None:
    with writing(path):
        path.parent.mkdir(parents=True, exist_ok=True)
    write_atomic(path, text)
