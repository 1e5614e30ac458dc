"""The plain data with which a Flower app's secure round is described, recorded, and redone after a crash.

None of it contains a key, a share or a masked vector. ``fl.flower.secagg.workflow`` runs the round.
"""

from __future__ import annotations

import dataclasses
import hashlib
import json
from pathlib import Path

import numpy as np
from flwr.app import ConfigRecord, RecordDict

from fl.aggregation.tensor_ranges import Ranges
from fl.config import load, to_dict
from fl.config.bounds import NonNegativeInt, check_bounds
from fl.errors import ConfigError, JournalError
from fl.flower.apps.grid import SecureSum
from fl.journal import upgrade
from fl.privacy.terms import Terms
from fl.runfile import SecAggSection
from fl.secagg.masked_sum import RoundSum
from fl.secagg.sidevector import SideSum
from fl.system.files import sync_directory, write_atomic
from fl.system.files.file_errors import writing

RUN_PREFIX = "flower "
"""Starts the run id of every workflow, so that an app cannot use a run file's entries in the sites' ledgers."""
SUM = "fedfleet.sum"
"""Name of the record in ``SecureSum.content`` from which ``SecAggWorkflow.results`` is restored."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Counters:
    """What a workflow carries from one round to the next, or from an interrupted attempt to its repetition."""

    run: str = ""
    """The run id in the sites' ledgers. It is chosen in the first round, and reused when the run is resumed."""
    sums: NonNegativeInt = 0
    """The number of completed rounds."""
    round: NonNegativeInt = 0
    """The last round number that the sites have seen."""
    attempt: NonNegativeInt = 0
    """The last attempt at the unfinished round; 0 between rounds."""
    answers: NonNegativeInt = 0
    """The number of times that the sites were asked to train, each of which spends privacy budget."""
    unmasking: bool = False
    """Whether the sites were asked to reveal shares for ``round``."""
    survivors: tuple[str, ...] = ()
    """The sites in a sum that may have been unmasked just before a crash."""
    spent: str = ""
    """A site's message that its privacy budget is spent."""
    next_clips: dict[str, float] | None = None
    """The ranges that the last sum calls for instead of ``SecAggSection.clip``."""
    ranges: Ranges | None = None
    """The ranges of an attempt at the unfinished round that may have been unmasked."""
    declines: tuple[str, ...] | None = None
    """The causes of those of the unfinished round; see ``fl.aggregation.declines``."""
    weight_cap: NonNegativeInt | None = None
    """The cap from the count of rows, raised for each time that sites have declined it."""
    warnings: tuple[str, ...] | None = None
    """The warnings about the completed rounds."""

    def __post_init__(self) -> None:
        if self.run and not self.run.startswith(RUN_PREFIX):
            raise ConfigError(f"the run id of a secure round must start with {RUN_PREFIX!r}")
        check_bounds(self)

    def to_json(self) -> str:
        """Serialise the counters."""
        return json.dumps(to_dict(self))

    @classmethod
    def from_json(cls, text: str) -> Counters:
        """Parse the result of ``to_json``."""
        counters = load(cls, json.loads(text))
        if counters.declines:
            return dataclasses.replace(counters, declines=tuple(map(upgrade.decline_cause, counters.declines)))
        return counters


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class RoundSettings:
    """Everything that one secure round needs besides its messages and the server's credentials."""

    section: SecAggSection
    attempts: int
    terms: Terms | None = None
    learning_rate: float
    timeout_s: float | None = None
    """Time limit for training at the sites; ``None`` for no limit."""
    counters: Counters
    """The workflow's counters before the round."""
    buffers: tuple[str, ...] | None = None
    """The arrays that the app declares as buffers."""
    metric_names: tuple[str, ...] | None = None
    """The names under which the app's code may report metrics."""

    def to_json(self) -> str:
        """Serialise the settings."""
        return json.dumps(to_dict(self), sort_keys=True)

    @classmethod
    def from_json(cls, text: str) -> RoundSettings:
        """Parse and validate settings, which may come from a confined app.

        Raises:
            ConfigError: If they are invalid.
        """
        try:
            values = json.loads(text)
        except (ValueError, RecursionError):
            values = None
        if not isinstance(values, dict):
            raise ConfigError("the settings of a secure round are not a JSON object")
        return load(cls, values)


class Progress:
    """The counters of an unfinished round, which are on disk before the messages that depend on them are sent.

    Args:
        directory: Where to store them; ``None`` stores nothing.
        settings: The round's settings. A resumed app arrives at the same ones, so they identify the round.
    """

    def __init__(self, directory: Path | None, settings: RoundSettings) -> None:
        # A timeout may be derived from the clock, and the app's code does not set these keys.
        section = dataclasses.replace(settings.section, clip_grows=None, count_rows=None, only_listed=None)
        identity = dataclasses.replace(settings, timeout_s=None, section=section, metric_names=None).to_json()
        self._path = directory and directory / f"secure-{hashlib.sha256(identity.encode()).hexdigest()[:32]}.json"

    def read(self) -> Counters | None:
        """Return the counters of an earlier attempt at this round, if any.

        Raises:
            JournalError: If the file is damaged.
        """
        try:
            return Counters.from_json(self._path.read_text(encoding="utf-8")) if self._path else None
        except FileNotFoundError:
            return None
        except (OSError, ValueError, ConfigError) as err:
            raise JournalError(f"cannot read {self._path}: {err}", hint="start a new run") from err

    def write(self, counters: Counters) -> None:
        """Store the counters durably.

        Raises:
            StorageError: If the write fails.
        """
        if self._path:
            write_atomic(self._path, counters.to_json(), mode=0o600)

    def clear(self) -> None:
        """Delete the counters, once the round's result is recorded.

        Raises:
            StorageError: If that fails.
        """
        if self._path and self._path.exists():
            with writing(self._path):
                self._path.unlink()
                sync_directory(self._path.parent)


def encode_sum(result: RoundSum) -> ConfigRecord:
    """Return the parts of a sum that are not fields of ``SecureSum``."""
    record = ConfigRecord({"mean": result.mean_P.tobytes(), "side": json.dumps(dataclasses.asdict(result.side))})
    if result.integers_P is not None:
        record["integers"] = result.integers_P.tobytes()
    return record


def decode_sum(summed: SecureSum) -> tuple[RecordDict, RoundSum]:
    """Return the content for the app, and the entry for ``SecAggWorkflow.results``."""
    assert summed.content is not None
    record = summed.content.config_records[SUM]
    mean, integers = record["mean"], record.get("integers")
    assert isinstance(mean, bytes)
    result = RoundSum(
        mean_P=np.frombuffer(mean, np.float32).copy(),
        side=SideSum(**json.loads(str(record["side"]))),
        survivors=tuple(summed.survivors),
        dropped=tuple(summed.dropped),
        receipt=summed.receipt.encode(),
        integers_P=np.frombuffer(integers, np.int64).copy() if isinstance(integers, bytes) else None,
    )
    return RecordDict({name: record for name, record in summed.content.items() if name != SUM}), result
