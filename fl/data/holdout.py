"""The ``[holdout]`` table: which of a site's examples are the test set, and which fold is evaluated.

A holdout is sent as part of the split method (``as_split``), so it reaches sites, journals and model headers wherever
the method does. ``fl.tasks.shards`` applies it.
"""

from __future__ import annotations

import dataclasses
import datetime
import functools
import json
from typing import Annotated, Any, ClassVar

from fl.config import load, to_dict
from fl.config.bounds import NonNegativeInt, Range, Share, check_bounds
from fl.errors import ConfigError

DEFAULT_FRACTION = 0.2
"""The fraction of a site's examples that is held out in a run without ``[holdout]``."""

BY_KEYS = "keys"
"""A site's split method: ``hash``, except that ``Task.from_datasets`` splits examples without a group by position."""

MAX_FOLDS, MAX_VALUES, MAX_NAME_LENGTH = 100, 100, 200


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Holdout:
    """The ``[holdout]`` table: each site's test set, and its validation set or fold.

    Set at most one of ``fraction``, ``column``, ``file`` and ``folder``.
    """

    TABLE: ClassVar[str] = "holdout"

    fraction: Share | None = None
    """Fraction of the examples in the test set, chosen by a hash of their identity. 0 trains on all examples."""

    column: str | None = None
    """The column that marks the test set, with ``values`` or ``since``."""

    values: tuple[str | int | float | bool, ...] | None = None
    """The test set is the rows with one of these values in ``column``, ignoring case and surrounding space."""

    since: Any = None
    """The test set is the rows whose date in ``column`` is this day or later, such as ``"2024-01-01"``."""

    file: str | None = None
    """The name of the table that is the test set. The only other table in a site's directory is the training set."""

    folder: str | None = None
    """The name of the folder that is the test set. The only other folder in a site's directory is the training set."""

    validation: Annotated[float | None, Range(above=0, below=1)] = None
    """Fraction of the other examples on which the rounds are evaluated. The test set is then used only once, for the
    model that they choose."""

    folds: Annotated[int | None, Range(at_least=2, at_most=MAX_FOLDS)] = None
    """Number of folds for cross-validation. They divide the examples outside the test set, which is then not used."""

    fold: NonNegativeInt | None = None
    """With ``folds``: the fold to evaluate on, from 0; the other folds are trained on. Unset: 0."""

    def __post_init__(self) -> None:
        chosen = [key for key in ("fraction", "column", "file", "folder") if getattr(self, key) is not None]
        if len(chosen) > 1 and not (self.fraction == 1 and self.entry and len(chosen) == 2):  # see ``all_examples``
            raise ConfigError(f"holdout.{chosen[0]} and holdout.{chosen[1]} are mutually exclusive")
        check_bounds(self, "holdout.")
        self._check_column()
        for key in ("column", "file", "folder"):
            _check_name(key, getattr(self, key))
        if self.validation and (self.folds or self.fraction in (0, 1)):
            other = "holdout.folds" if self.folds else f"holdout.fraction = {self.fraction:g}"
            raise ConfigError(f"holdout.validation cannot be combined with {other}", hint="leave one of them out")
        if self.folds is None and self.fold is not None:
            raise ConfigError("holdout.fold requires holdout.folds", hint="folds = 5")
        if self.folds is not None:
            if (self.fold or 0) >= self.folds:
                raise ConfigError(f"holdout.fold is {self.fold}, but the folds are numbered 0 to {self.folds - 1}")
            object.__setattr__(self, "fold", self.fold or 0)
            if self.fraction == 1:
                raise ConfigError("holdout.fraction is 1, which leaves no examples for holdout.folds")
        # Equal rules must compare and encode as equal, because models are matched by their split.
        if self.fraction is not None:
            is_implied = self.folds and self.fraction == 0
            object.__setattr__(self, "fraction", None if is_implied else abs(float(self.fraction)))

    def _check_column(self) -> None:
        if (self.values is not None) + (self.since is not None) != (self.column is not None):
            raise ConfigError(
                "holdout.column requires either holdout.values or holdout.since, and they require it",
                hint='column = "fold" with values = ["test"], or column = "admitted" with since = "2024-01-01"',
            )
        if self.values is not None:
            if not 0 < len(self.values) <= MAX_VALUES:
                raise ConfigError(f"holdout.values has {len(self.values)} values, must have 1 to {MAX_VALUES}")
            for value in self.values:
                _check_name("values", str(value))
            object.__setattr__(self, "values", tuple(sorted(self.values, key=str)))
        if self.since is not None:
            try:
                object.__setattr__(self, "since", datetime.date.fromisoformat(str(self.since)).isoformat())
            except ValueError as err:
                problem = f"holdout.since is {str(self.since)[:40]!r}, must be a date"
                raise ConfigError(problem, hint='since = "2024-01-01"') from err

    @property
    def is_default(self) -> bool:
        """Whether this is the split of a run without ``[holdout]``."""
        return self == DEFAULT

    @property
    def is_empty(self) -> bool:
        """Whether no example is evaluated on."""
        return self.fraction == 0

    @property
    def entry(self) -> str | None:
        """The name of the file or folder that is the test set."""
        return self.file or self.folder

    @property
    def hashed_fraction(self) -> float | None:
        """The fraction of the examples that a hash puts in the test set; ``None`` if the data marks the test set."""
        if self.fraction is not None:
            return self.fraction
        return None if self.column or self.entry else 0.0 if self.folds else DEFAULT_FRACTION

    @property
    def splits_by_hash(self) -> bool:
        """Whether a hash divides some examples between training and evaluation."""
        return bool(self.folds or self.validation) or self.hashed_fraction not in (None, 0, 1)

    def all_examples(self) -> Holdout:
        """Return the holdout that evaluates on every example of a site, including both of its files or folders."""
        return Holdout(fraction=1.0, file=self.file, folder=self.folder)

    def final_test(self) -> Holdout:
        """Return the holdout that evaluates on the test set, instead of the validation set."""
        return dataclasses.replace(self, validation=None)

    def covers(self, other: Holdout) -> bool:
        """Whether ``other`` is this holdout, any of its folds, or its test set without the folds or validation."""
        if self.folds and other.folds == self.folds:
            return dataclasses.replace(self, fold=other.fold) == other
        test_set = dataclasses.replace(self, folds=None, fold=None)
        return other in (self, self.final_test()) or (other == test_set and not test_set.is_default)

    def check_private(self) -> None:
        """Refuse a test set that the data marks, because a private run releases the exact size of each set.

        Raises:
            ConfigError: Naming the key.
        """
        if key := next((key for key in ("column", "file", "folder") if getattr(self, key)), None):
            raise ConfigError(
                f"holdout.{key} does not support differential privacy: the size of each set is released without noise, "
                "and would depend on the records",
                hint="use holdout.fraction or holdout.folds",
                public=True,
            )

    def to_dict(self) -> dict[str, Any]:
        """Return the keys that are set, as plain data."""
        return to_dict(self)

    def describe(self) -> str:
        """Return the holdout without its fold as an inline TOML table, as ``data.holdouts`` lists it."""
        keys = {key: json.dumps(value, ensure_ascii=False) for key, value in self.to_dict().items() if key != "fold"}
        return "{ " + ", ".join(f"{key} = {value}" for key, value in keys.items()) + " }"

    def as_split(self, method: str = "hash") -> str:
        """Return the split method with this holdout, as ``Site.split``, the journal and a model's header store it.

        Example:
            >>> Holdout(fraction=0.3).as_split(), Holdout().as_split()
            ('hash {"fraction": 0.3}', 'hash')
        """
        return method if self.is_default else f"{method} {json.dumps(self.to_dict(), ensure_ascii=False)}"


@functools.lru_cache(maxsize=256)
def parse_split(split: str) -> tuple[str, Holdout]:
    """Return the method and the holdout of a split; the inverse of ``Holdout.as_split``.

    Raises:
        ConfigError: If the holdout is invalid, or has a key of a later release.
    """
    method, _, encoded = split.partition(" ")
    try:
        keys = json.loads(encoded or "{}")
    except (ValueError, RecursionError):
        keys = None
    if not isinstance(keys, dict):
        raise ConfigError(f"the split {split[:40]!r} is not valid", public=True)
    return method, load(Holdout, keys, table="holdout")


def holdout_of(split: str) -> Holdout:
    """Return the holdout of a split, such as ``Site.split``."""
    return parse_split(split)[1]


def _check_name(key: str, name: str | None) -> None:
    if name is None:
        return
    if not name.strip() or not name.isprintable() or len(name) > MAX_NAME_LENGTH:
        raise ConfigError(f"holdout.{key} has {name[:40]!r}, must be 1 to {MAX_NAME_LENGTH} printable characters")
    if key in ("file", "folder") and (name.startswith(".") or "/" in name or "\\" in name):
        raise ConfigError(
            f"holdout.{key} is {name!r}, which is not the name of a {key} directly in each site's data directory",
            hint='file = "test.csv"' if key == "file" else 'folder = "test"',
        )


DEFAULT = Holdout()
