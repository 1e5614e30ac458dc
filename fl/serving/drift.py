"""Drift detection: the population stability index (PSI) of each input and of the score, against a site's baseline.

Each model server has a ``Collector`` per version, and the site's link merges their histograms in one ``Monitor``.

1. A collector reports the rounded values of its first rows, separately for each feature. Samples can be merged, so a
   baseline is completed even if no single server process receives ``WINDOW_ROWS`` rows. If a request has more rows than
   the sample needs, they are drawn at random, because a batch may be sorted.
2. From ``WINDOW_ROWS`` rows, the monitor takes the deciles as bin edges. The link writes them to ``NAME/bins.json``.
3. Collectors then report cumulative counts per bin, and the monitor compares each window with the baseline.

A feature is one number per row: an input as the graph receives it, the mean of an image or tensor, a text's number of
tokens, or the score. Its key includes its encoding, so that a baseline is shared by the versions that encode it alike.
Dates are expected to advance, so their bins only tell whether one is missing, or earlier than all of the baseline.
Shapes: ``N`` rows, ``F`` features, ``B`` bins.
"""

from __future__ import annotations

import dataclasses
import datetime
import hashlib
import json
import secrets
import threading
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fl.predict.manifest import Input, Manifest

WINDOW_ROWS = 500
BINS = 10
THRESHOLD = 0.2
MAX_INPUTS = 256
"""Only this many of a model's inputs are monitored, which bounds the size of the status document."""
BINS_FILE = "bins.json"
SCORE = "score"

_MANTISSA_STEPS = 2.0**16
_CURSORS_RETAINED = 64
_MAX_OUTPUTS = 16
_DATE_SUFFIX = "-date"

Floats = NDArray[np.float64]


def psi(baseline_B: Sequence[int], window_B: Sequence[int]) -> float:
    """Return the population stability index of two histograms. Half a count is added, so that bins may be empty.

    Example:
        >>> psi([250, 250], [250, 250]), round(psi([250, 250], [400, 100]), 2)
        (0.0, 0.41)
    """
    expected_B, actual_B = np.add(baseline_B, 0.5), np.add(window_B, 0.5)
    expected_B, actual_B = expected_B / expected_B.sum(), actual_B / actual_B.sum()
    return float(np.sum((actual_B - expected_B) * np.log(actual_B / expected_B)))


def feature_name(key: str) -> str:
    """Return the input's name, or ``score``, for a feature's key."""
    return key.rpartition("@")[0]


class _Histogram:
    """One feature in one collector: a sample while it has no edges, otherwise counts."""

    def __init__(self, edges: list[float] | None = None) -> None:
        self.id = secrets.token_hex(6)
        self.edges = edges
        self.counts_B = np.zeros(len(edges or ()) + 2, np.int64)
        self.sample: Floats = np.empty(0)
        self.backlog: Floats = np.empty(0)
        """The rows after the sample, which are counted when the edges arrive."""
        self._sample_text = ""

    def add(self, values_N: Floats) -> None:
        if self.edges is not None:
            self.counts_B += _count(values_N, self.edges)
            return
        room = WINDOW_ROWS - len(self.sample)
        if len(values_N) > room:  # both the sample and the backlog keep only a part
            values_N = np.random.default_rng(0).permutation(values_N)
        self.sample = np.concatenate([self.sample, _round_down(values_N[:room])])
        if room:
            # Sorting removes the order of the rows, so that the values of one row cannot be matched across features.
            # One string is much cheaper than a list to serialise and validate at every poll.
            self._sample_text = " ".join(map(repr, np.sort(self.sample[np.isfinite(self.sample)]).tolist()))
        self.backlog = np.concatenate([self.backlog, values_N[room:]])[-2 * WINDOW_ROWS :]

    def as_dict(self) -> dict[str, Any]:
        if self.edges is not None:
            return {"id": self.id, "edges": self.edges, "counts": self.counts_B.tolist()}
        return {"id": self.id, "values": self._sample_text, "rows": len(self.sample)}


class Collector:
    """Collects the histograms of one model version in one server. Thread-safe.

    Args:
        manifest: The version's manifest.
        version: Its release number.
        directory: The model's directory, ``NAME/``.
    """

    def __init__(self, manifest: Manifest, version: int, directory: Path) -> None:
        self._manifest, self._others = manifest, [spec.name for spec in manifest.outputs[1:_MAX_OUTPUTS]]
        self._inputs = manifest.inputs[: MAX_INPUTS - len(self._others)]
        scores = [SCORE, *(f"{SCORE}_{name}" for name in self._others)]
        self._bins_file = directory / BINS_FILE
        keys = [*(_key(entry) for entry in self._inputs), *(f"{score}@v{version}" for score in scores)]
        # The origin of a date may be fitted, and so differ between versions.
        self._offsets_F = np.array([*(_origin(entry) for entry in self._inputs), *[0.0] * len(scores)])
        self._histograms = {key: _Histogram() for key in keys}
        self._epoch = ""
        self._pending: list[Floats] = []
        self._pending_rows = 0
        self._lock = threading.Lock()

    def observe(self, encoded: Mapping[str, NDArray[Any]], outputs: Mapping[str, NDArray[Any]]) -> None:
        """Add the rows of one answered request: the graph's inputs, and the model's outputs."""
        scores = [_score(outputs, self._manifest), *(_row_means(outputs[name]) for name in self._others)]
        rows_FN = np.array([*(_summary(entry, encoded) for entry in self._inputs), *scores], np.float64)
        with self._lock:
            self._pending.append(rows_FN)
            self._pending_rows += rows_FN.shape[1]
            if self._pending_rows >= WINDOW_ROWS:
                self._flush()

    def snapshot(self) -> dict[str, Any]:
        """Return the histograms as JSON values, for ``Monitor.update``."""
        with self._lock:
            self._flush()
            return {"epoch": self._epoch, "features": {key: it.as_dict() for key, it in self._histograms.items()}}

    def _flush(self) -> None:
        self._read_bins()
        if not self._pending:
            return
        rows_FN = np.concatenate(self._pending, axis=1) + self._offsets_F[:, None]
        self._pending, self._pending_rows = [], 0
        for histogram, values_N in zip(self._histograms.values(), rows_FN, strict=True):
            histogram.add(values_N)

    def _read_bins(self) -> None:
        try:
            found = json.loads(self._bins_file.read_bytes())
            epoch = str(found["epoch"])
            all_edges = {key: [float(edge) for edge in edges] for key, edges in found["edges"].items()}
        except (OSError, ValueError, LookupError, TypeError, AttributeError):
            return  # the link writes the file again if it is missing or damaged
        for key, before in self._histograms.items():
            if epoch != self._epoch or all_edges.get(key) != before.edges:
                self._histograms[key] = _Histogram(all_edges.get(key))
                if epoch == self._epoch:
                    self._histograms[key].add(before.backlog)
        self._epoch = epoch


@dataclasses.dataclass(slots=True, kw_only=True)
class Sample:
    """One collector's first rows of one feature: the values that are not missing, separated by spaces."""

    values: str
    rows: int


@dataclasses.dataclass(slots=True, kw_only=True)
class Feature:
    """The baseline and the current window of one feature.

    Attributes:
        samples: The incomplete baseline, by histogram ID.
        edges: The lower edges of all bins but the first; ``None`` until the baseline is complete.
        baseline: Its counts. The last bin holds the missing values.
        window: The counts since the last complete window.
        cursors: The cumulative counts that are already included, by histogram ID.
        psi: The PSI of the last complete window.
    """

    samples: dict[str, Sample] = dataclasses.field(default_factory=dict)
    edges: list[float] | None = None
    baseline: list[int] = dataclasses.field(default_factory=list)
    window: list[int] = dataclasses.field(default_factory=list)
    cursors: dict[str, list[int]] = dataclasses.field(default_factory=dict)
    psi: float | None = None

    @property
    def baseline_rows(self) -> int:
        """The number of rows in the baseline so far."""
        return sum(self.baseline) + sum(sample.rows for sample in self.samples.values())

    def add_sample(self, source: str, sample: Sample, *, is_date: bool = False) -> None:
        """Replace one collector's part of an incomplete baseline."""
        if self.edges is not None or not sample.rows:
            return
        self.samples[source] = sample
        if (rows := self.baseline_rows) >= WINDOW_ROWS:
            values_N = np.sort([float(value) for part in self.samples.values() for value in part.values.split()])
            self.edges = values_N[:1].tolist() if is_date else _deciles(values_N)
            self.baseline = _count(values_N, self.edges).tolist()
            self.baseline[-1] = rows - len(values_N)
            self.window, self.samples = [0] * len(self.baseline), {}

    def add_counts(self, source: str, counts: list[int]) -> None:
        """Add what one collector has counted since its last report, and evaluate the window if it is full."""
        before = self.cursors.pop(source, [0] * len(counts))
        self.cursors[source] = counts
        if len(self.cursors) > _CURSORS_RETAINED:
            del self.cursors[next(iter(self.cursors))]
        self.window = [total + now - then for total, now, then in zip(self.window, counts, before, strict=True)]
        if sum(self.window) >= WINDOW_ROWS:
            self.psi, self.window = psi(self.baseline, self.window), [0] * len(counts)


@dataclasses.dataclass(slots=True, kw_only=True)
class Monitor:
    """The baselines of one model at one site. It has only JSON values, so that the link can store it.

    Attributes:
        epoch: Changes when the owner resets the baseline, which makes the collectors discard their rows.
        features: The features, by key.
        keys: The keys of each version's features, by release number.
    """

    epoch: str = ""
    features: dict[str, Feature] = dataclasses.field(default_factory=dict)
    keys: dict[str, list[str]] = dataclasses.field(default_factory=dict)

    def update(self, version: int, snapshot: Mapping[str, Any]) -> None:
        """Merge a collector's snapshot. Merging it again changes nothing."""
        if not snapshot or snapshot["epoch"] != self.epoch:
            return
        self.keys[str(version)] = list(snapshot["features"])
        for key, found in snapshot["features"].items():
            feature = self.features.setdefault(key, Feature())
            if "values" in found:
                sample = Sample(values=found["values"], rows=found["rows"])
                feature.add_sample(found["id"], sample, is_date=key.endswith(_DATE_SUFFIX))
            elif found["edges"] == feature.edges:
                feature.add_counts(found["id"], found["counts"])

    def retain(self, versions: Collection[int]) -> None:
        """Forget the features that none of these versions has, once the features of all of them are known."""
        if all(str(version) in self.keys for version in versions):
            self.keys = {version: keys for version, keys in self.keys.items() if int(version) in versions}
            used = {key for keys in self.keys.values() for key in keys}
            self.features = {key: feature for key, feature in self.features.items() if key in used}

    def of_version(self, version: int) -> dict[str, Feature]:
        """Return the features of a version, by key."""
        return {key: self.features[key] for key in self.keys.get(str(version), ())}

    def drifted(self, version: int) -> tuple[str, ...]:
        """Return the names of a version's features whose last window exceeded the threshold.

        The score of a model with a date moves as the date advances, so it counts only while an input has drifted too.
        """
        features = self.of_version(version)
        keys = [key for key, feature in features.items() if (feature.psi or 0) > THRESHOLD]
        if any(key.endswith(_DATE_SUFFIX) for key in features) and all(key.endswith(f"@v{version}") for key in keys):
            return ()
        return tuple(dict.fromkeys(map(feature_name, keys)))

    def bins(self) -> str:
        """Return the contents of ``bins.json``."""
        edges = {key: feature.edges for key, feature in self.features.items() if feature.edges is not None}
        return json.dumps({"epoch": self.epoch, "edges": edges}, sort_keys=True)


def _key(entry: Input) -> str:
    encoding = json.dumps([entry.kind, entry.values, entry.shape])
    suffix = _DATE_SUFFIX if entry.kind == "date" else ""
    return f"{entry.name}@{hashlib.sha256(encoding.encode()).hexdigest()[:8]}{suffix}"


def _origin(entry: Input) -> float:
    if entry.kind != "date" or not entry.origin:
        return 0.0
    return float((datetime.date.fromisoformat(entry.origin[:10]) - datetime.date(2000, 1, 1)).days)


def _summary(entry: Input, encoded: Mapping[str, NDArray[Any]]) -> Any:
    if entry.kind == "text":
        return encoded["attention_mask"].sum(axis=1)
    return _row_means(encoded[entry.name])


def _row_means(values: NDArray[Any]) -> Any:
    return values if values.ndim == 1 else values.mean(axis=tuple(range(1, values.ndim)))


def _score(outputs: Mapping[str, NDArray[Any]], manifest: Manifest) -> Any:
    """Return the value, the probability of the second of two classes, or the class index plus its confidence.

    The score of a mask is the mean probability of not being the first class, and that of another tensor is its mean.
    """
    if manifest.outputs:
        first = outputs[manifest.output_name]
        if manifest.is_multilabel or not manifest.has_probabilities:
            return _row_means(first)
        if first.ndim > 2:
            return 1 - _row_means(first[:, 0])
    if "probabilities" not in outputs:
        (values,) = outputs.values()
        return values.reshape(len(values), -1)[:, 0]
    probabilities_NC = outputs["probabilities"]
    if probabilities_NC.shape[1] <= 2:
        return probabilities_NC[:, -1]
    return probabilities_NC.argmax(axis=1) + probabilities_NC.max(axis=1) / 2


def _round_down(values_N: Floats, *, steps_up: int = 0) -> Floats:
    """Keep about five digits. A rounded edge splits rounded and exact values in the same way."""
    mantissa_N, exponent_N = np.frexp(values_N)
    with np.errstate(over="ignore", invalid="ignore"):
        rounded_N: Floats = np.ldexp((np.floor(mantissa_N * _MANTISSA_STEPS) + steps_up) / _MANTISSA_STEPS, exponent_N)
    return rounded_N


def _deciles(sorted_N: Floats) -> list[float]:
    """Return the bin edges. A value that fills a decile gets its own bin, so that flags and constants are covered."""
    if not len(sorted_N):
        return []
    distinct, counts = np.unique(sorted_N, return_counts=True)
    frequent = distinct[counts >= max(2, len(sorted_N) // BINS)]
    above = np.where(frequent == 0, np.finfo(np.float64).tiny, _round_down(frequent, steps_up=1))
    deciles = sorted_N[np.arange(1, BINS) * len(sorted_N) // BINS]
    return [float(edge) for edge in np.unique(np.concatenate([deciles, frequent, above])) if np.isfinite(edge)]


def _count(values_N: Floats, edges: list[float]) -> NDArray[np.int64]:
    bins_N = np.where(np.isfinite(values_N), np.searchsorted(edges, values_N, side="right"), len(edges) + 1)
    return np.bincount(bins_N, minlength=len(edges) + 2)
