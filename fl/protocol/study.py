"""What the centre states about a run, so that a site's owner can tell studies apart."""

from __future__ import annotations

import dataclasses
import json
import re

from fl.config.names import printable
from fl.errors import ConfigError

DEFAULT_DATASET = "default"
"""The dataset of a run that names none."""
MAX_PURPOSE_CHARS, MAX_NAME_CHARS = 2000, 200
FOR_AUROC = "auroc"
"""``Study.intervals`` of a run that needs such a sum only to correct its AUROC, if sites merge small counts."""

_DATASET = re.compile(r"[a-z0-9]([a-z0-9_-]{0,61}[a-z0-9])?")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Study:
    """A run's description. Every field is the centre's claim and untrusted text."""

    run: str = ""
    """The run's name, which stays the same when the run is resumed."""
    project: str = ""
    submitter: str = ""
    purpose: str = ""
    dataset: str = ""
    """The dataset that the run names; empty for the site's default dataset."""
    protection: str = ""
    """The protection that a run file declares (``fl.protocol.protection``); empty for a Flower app."""
    state_id: str = ""
    """Set for a Flower app that can resume: the key under which a site keeps ``context.state`` and its last replies."""
    initial_model: str = ""
    """``supplied`` if the run file sets ``run.initial_model``."""
    intervals: str = ""
    """``requested`` if the run will ask for the sums behind confidence intervals, or else ``FOR_AUROC``."""
    baseline: str = ""
    """``requested`` if the run has ``[baseline]``."""
    only_tests: str = ""
    """For an external site: which model it tests, in words. It is then asked for nothing else."""

    def to_json(self) -> str:
        """Serialise the study."""
        return json.dumps(dataclasses.asdict(self), sort_keys=True)

    @classmethod
    def from_json(cls, text: str) -> Study:
        """Parse a study, ignoring unknown keys, truncating long values and replacing control characters.

        Raises:
            ValueError: If the text is not a JSON object of strings.
        """
        found = json.loads(text or "{}")
        names = [field.name for field in dataclasses.fields(cls)]
        if not isinstance(found, dict) or not all(isinstance(found.get(name, ""), str) for name in names):
            raise ValueError("a study is a JSON object of strings")
        limits = dict.fromkeys(names, MAX_NAME_CHARS) | {"purpose": MAX_PURPOSE_CHARS}
        return cls(**{name: printable(found.get(name, ""), limit) for name, limit in limits.items()})


def check_study(dataset: str | None, purpose: str | None) -> None:
    """Validate a run's dataset and purpose.

    Raises:
        ConfigError: If either is invalid.
    """
    if dataset is not None:
        check_dataset_name(dataset, "run.dataset")
    if purpose is not None and len(purpose) > MAX_PURPOSE_CHARS:
        raise ConfigError(
            f"run.purpose has {len(purpose):,} characters, and the limit is {MAX_PURPOSE_CHARS:,}",
            hint="summarise it, and refer to the study protocol",
        )


def check_dataset_name(name: str, key: str = "the dataset name") -> None:
    """Validate a dataset's name.

    Raises:
        ConfigError: If it is invalid.
    """
    if not _DATASET.fullmatch(name):
        raise ConfigError(
            f"{key} is {name[:80]!r}, must be 1 to 63 lower-case letters, digits, - or _",
            hint="begin and end it with a letter or digit, such as heart-2025",
        )
