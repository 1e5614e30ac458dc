"""The centre's side of the train/evaluation split: which method a model has, and whether the split may have moved.

The method is stored in the header of the model file, so it follows the model into warm starts and evaluations. The
sites' fingerprints (``fl.tasks.data.fingerprints``) are stored in the journal, because the model is sent to every site.
"""

from __future__ import annotations

import dataclasses
import hashlib
import itertools
import json
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import Any

from fl.aggregation import ancestry
from fl.arrays import ArrayFile
from fl.causes import Cause
from fl.data.holdout import Holdout, holdout_of, parse_split
from fl.errors import ConfigError, FLError, JournalError, RunError
from fl.journal.event_log import EVENTS, load_config, load_state
from fl.journal.upgrade import POSITION_FINGERPRINT
from fl.protocol.port import Failure
from fl.protocol.tags import Tag, with_tag
from fl.protocol.texts import FAULTS
from fl.system.files import state_directory, write_atomic
from fl.tasks.data.fingerprints import (
    CONTENT,
    MARKED,
    UNCHECKED,
    UNCHECKED_CONTENT,
    has_same_test_set,
    has_sample,
    is_stable,
    relation,
    without_sample,
)
from fl.tasks.data.identity_samples import Relation
from fl.tasks.weights import adapters, weight_files

HEADER = "fedfleet.split"
"""Key in the header of a model file. A file without it was split by ``POSITION``."""

ANALYSIS_HEADER = "fedfleet.analysis"
"""Key in the header of the model file of an analysis, whose value is the analysis's kind."""

HASH, POSITION, PRIVATE_HASH = "hash", "position", "private-hash"
"""Split methods. The last is ``hash`` under differential privacy, where each site keys the hash with its own secret.
A run's ``[holdout]`` follows the name of the method; see ``fl.data.holdout.Holdout.as_split``."""

OVERLAP = with_tag("so the evaluation set may contain training examples", Tag.OVERLAP)
REMEDY = "identify examples with task.group (custom tasks: keys in divide), and train a new model"
_UNSTABLE_REMEDY = f"{REMEDY}; a task with fixed sets declares has_stable_split"
_CORRECTIONS = (
    "added, deleted and reordered examples are safe, but an example with corrected inputs counts as a new one and may "
    f"have been trained on; {REMEDY}"
)
_UNKNOWN = "it is not known whether the data has changed since training"
_REPLACED = (
    f"examples have other identifiers than in training, as when pseudonyms are regenerated, {OVERLAP}; "
    "restore the identifiers, or train a new model"
)
_IF_NEW = "if only the examples, their settings or the site's key are new, a gate passes with assume_unchanged_data"
_MAYBE_REPLACED = with_tag(
    f"the identifiers cannot be matched with those of training, as when pseudonyms are regenerated, {OVERLAP}; "
    + _IF_NEW,
    Tag.UNKNOWN_DATA,
)
_REHASHED = f"many examples have other inputs than in training, as when a column is recomputed, {OVERLAP}; {REMEDY}"
_MAYBE_REHASHED = with_tag(
    f"the examples cannot be matched with those of training, as when a column is recomputed, {OVERLAP}; {_IF_NEW}",
    Tag.UNKNOWN_DATA,
)
BY_POSITION = (
    "the initial model does not record a split method, so this run splits examples by position; "
    f'any change to a site\'s data moves the split, {OVERLAP}; set evaluation.split = "hash" if the model was not '
    "trained on these sites' data"
)


def method_of(model: ArrayFile) -> str:
    """Return the split method that a model was trained with.

    Raises:
        JournalError: If this release does not know the method.
    """
    method = model.metadata.get(HEADER, POSITION)
    try:
        is_known = method == POSITION or parse_split(method)[0] in (HASH, PRIVATE_HASH)
    except ConfigError:
        is_known = False
    if not is_known:
        raise JournalError(f"{model.path} has the unknown split method {method[:40]!r}", hint="upgrade fedfleet")
    return method


def as_header(method: str) -> dict[str, str]:
    """Return the header fields that record a split method."""
    return {} if method == POSITION else {HEADER: method}


def effective(method: str, *, is_private: bool) -> str:
    """Return the method that sites apply when a run with or without differential privacy requests ``method``."""
    return method if method == POSITION else holdout_of(method).as_split(PRIVATE_HASH if is_private else HASH)


def requested(method: str | None, holdout: Holdout | None, inherited: str | None) -> str:
    """Return the split that a run asks for, from ``evaluation.split``, ``[holdout]`` and the split of its model."""
    if holdout is not None:
        return holdout.as_split()
    if method == POSITION or not inherited or inherited == POSITION:
        return method or inherited or HASH
    return holdout_of(inherited).as_split()


def of_model(path: str | Path | None, *, assume_pretrained: bool | None = None) -> str | None:
    """Return the split method of a model file, if a path is given and the model is not a pretrained one."""
    if not path:
        return None
    adapters.refuse_peft_folder(Path(path))
    with ArrayFile(Path(path)) as model:
        is_pretrained = weight_files.HEADER in model.metadata and HEADER not in model.metadata
        if assume_pretrained and not ancestry.is_from_run(model):
            return None
        return None if is_pretrained else method_of(model)


def check_initial_model(path: str | Path) -> None:
    """Refuse a pickle, a PEFT adapter or the model of an analysis as ``run.initial_model``, with a ``ConfigError``."""
    adapters.refuse_peft_folder(Path(path))
    if Path(path).is_file() and weight_files.is_pickle(Path(path)):
        raise ConfigError(
            f"run.initial_model is {Path(path).name}, a pickle, which a centre never loads",
            hint="run fl run start on a machine that has the file and torch, which converts it",
            key="run.initial_model",
        )
    with ArrayFile(Path(path)) as model:
        if kind := model.metadata.get(ANALYSIS_HEADER):
            raise ConfigError(
                f"run.initial_model is the model of an analysis ({kind[:40]}), which has no network to train",
                hint="leave the key out, or name the model of a training run",
            )


def is_same(first: str, second: str) -> bool:
    """Whether two splits select the same evaluation set."""
    return not (may_overlap(first, second) or may_overlap(second, first))


def may_overlap(trained: str, used: str) -> bool:
    """Whether a model that was trained with one split may have seen examples that another split evaluates on."""
    (trained_method, before), (used_method, now) = parse_split(trained), parse_split(used)
    if trained_method != used_method:
        return True
    if now.is_empty:
        return False
    if now.validation:
        return before != now
    before = before.final_test()
    if now.folds and (before.folds, before.fold) != (now.folds, now.fold):
        return True
    if before.hashed_fraction is None or now.hashed_fraction is None:
        return dataclasses.replace(before, folds=now.folds, fold=now.fold) != now
    return not now.folds and now.hashed_fraction > before.hashed_fraction


def comparison_problem(trained: str, used: str) -> str:
    """Return why a baseline with the split ``trained`` cannot be compared on the split ``used``; empty if it can.

    Without a ``[holdout]``, a model that was split by position is evaluated on its own split with a warning instead.
    Otherwise no gate could replace it with a model that is split by hash.
    """
    changes_method = POSITION in (trained, used) and holdout_of(used).is_default
    if changes_method or not may_overlap(trained, used):
        return ""
    return f"the baseline was trained with the split {trained}, so it may have seen the evaluation examples of {used}"


def mismatch(trained: str, used: str) -> str:
    """Return the warning for a model that is used with a different split method than it was trained with."""
    return f"the model was trained with the split method {trained} and this run uses {used}, {OVERLAP}"


def source_of(config: Mapping[str, Any]) -> tuple[str, str]:
    """Return a stored run file's dataset, and a digest of the other keys that decide which data its sites read."""
    keys = [config.get("task"), (config.get("simulation") or {}).get("population")]
    digest = hashlib.sha256(json.dumps(keys, sort_keys=True).encode()).hexdigest()[:16]
    return config.get("run", {}).get("dataset") or "", digest


@dataclasses.dataclass(slots=True)
class Lineage:
    """The data that a model and its ancestors were trained on."""

    fingerprints: dict[str, list[str]] = dataclasses.field(default_factory=dict)
    """Every fingerprint that is not stable, for each site that trained; an empty list where none was recorded."""

    is_complete: bool = True
    """False if the journal of the model or of an ancestor was not found."""

    splits: dict[str, list[list[str]]] = dataclasses.field(default_factory=dict)
    """For each site that trained: every split that it used, followed by the ``source_of`` that run."""

    samples: dict[str, dict[str, list[str]]] = dataclasses.field(default_factory=dict)
    """The fingerprints that have a sample of identities, by site and dataset."""

    @classmethod
    def of(cls, model: Path) -> Lineage:
        """Load a model's lineage from its journal and its ancestors', or from the file that ``save`` wrote."""
        lineage = cls()
        try:
            for _ in range(ancestry.MAX_ANCESTORS):
                if ancestry.sidecar(model).is_file():
                    saved = cls(**json.loads(ancestry.sidecar(model).read_bytes()))
                    lineage._add(saved.fingerprints)
                    for site, splits in saved.splits.items():
                        lineage._add_splits(site, splits)
                    for site, datasets in saved.samples.items():
                        for dataset, samples in datasets.items():
                            lineage._add_samples(site, dataset, samples)
                    lineage.is_complete = saved.is_complete
                    return lineage
                journal = model.parent.parent.parent
                if model.parent.parent.name != "rounds" or not (journal / EVENTS).is_file():
                    break
                if (state := load_state(journal)).is_app:  # an app's sites report no fingerprints
                    break
                trained = state.trained or (state.measured.survivors if state.measured and state.final_model else ())
                source = source_of(load_config(journal))
                for site in trained:
                    found = state.fingerprints.get(site, [])
                    lineage._add({site: [without_sample(it) for it in found if not is_stable(it)]})
                    lineage._add_samples(site, source[0], list(filter(has_sample, found)))
                    if state.split:
                        lineage._add_splits(site, [[state.split, *source]])
                if state.initialised is None or state.initialised.built_by:
                    return lineage
                root = state_directory.current() or journal.resolve().parent.parent
                model = journal / state_directory.expand(state.initialised.source, root)
        except (FLError, OSError, ValueError, TypeError, AttributeError):
            pass  # an unreadable record is reported like a missing one
        lineage.is_complete = False
        return lineage

    def save(self, model: Path) -> None:
        """Store the lineage next to a copy of the model outside its journal."""
        write_atomic(ancestry.sidecar(model), json.dumps(dataclasses.asdict(self), sort_keys=True))

    def check_overlap(self, site: str, fingerprint: str, method: str, source: tuple[str, str]) -> str:
        """Return a warning if an ancestor has trained on a site's dataset with a split that overlaps ``method``.

        Raises:
            RunError: If the site still has the same examples, and the run has chosen another ``[holdout]``.
        """
        dataset, keys = source
        warning = ""
        for trained, trained_dataset, trained_keys in self.splits.get(site, ()):
            if trained_dataset != dataset or not may_overlap(trained, method):
                continue
            is_same_data = (
                trained_keys == keys
                if is_stable(fingerprint)
                else without_sample(fingerprint) in self.fingerprints[site]
            )
            if is_same_data and parse_split(trained)[0] == parse_split(method)[0]:
                raise RunError(
                    f"{site}: the model was trained with the split {trained}, "
                    f"so the evaluation set of {method} contains its training examples",
                    hint="leave [holdout] out to use the model's split, or train a new model with this [holdout]",
                    code="overlap",
                    key="holdout",
                )
            warning = f"the model or an ancestor was trained here with the split {trained}, {OVERLAP}"
        return warning

    def _add_samples(self, site: str, dataset: str, samples: Collection[str]) -> None:
        if samples:
            known = self.samples.setdefault(site, {})
            known[dataset] = sorted({*known.get(dataset, ()), *samples})

    def _add_splits(self, site: str, splits: Iterable[list[str]]) -> None:
        known = self.splits.setdefault(site, [])
        known += [split for split in splits if split not in known]

    def _add(self, fingerprints: Mapping[str, list[str]]) -> None:
        for site, found in fingerprints.items():
            self.fingerprints[site] = sorted({*self.fingerprints.get(site, ()), *found})


def split_warning(
    site: str, fingerprint: str, method: str, lineage: Lineage | None, earlier: Collection[str], dataset: str = ""
) -> str:
    """Return a warning if a site's evaluation set may contain training examples, else an empty string.

    Args:
        site: The site's name.
        fingerprint: The current fingerprint of the site's data.
        method: The split method in use.
        lineage: That of the evaluated or warm-started model; ``None`` for a run from scratch.
        earlier: The site's fingerprints earlier in this run.
        dataset: The name of the run's dataset.
    """
    inherited = lineage.fingerprints.get(site) if lineage else None
    seen = {*(inherited or ()), *earlier}
    if POSITION_FINGERPRINT in seen and method != POSITION:
        return f"the site split its examples by position in earlier training, {OVERLAP}"
    samples = lineage.samples.get(site, {}) if lineage else {}
    own_samples = [*samples.get(dataset, ()), *filter(has_sample, earlier)]
    if is_stable(fingerprint):
        if relation(fingerprint, itertools.chain(own_samples, *samples.values())) is Relation.REPLACED:
            return _REPLACED
    elif any(map(is_stable, own_samples)) and not fingerprint.startswith(MARKED):
        return f"examples were split by their identifiers in training, but are not now, {OVERLAP}; {REMEDY}"
    seen = {other for other in seen if not is_stable(other)} - {POSITION_FINGERPRINT}
    has_digest = fingerprint not in (UNCHECKED, UNCHECKED_CONTENT)
    if has_digest and not all(has_same_test_set(fingerprint, other) for other in seen):
        if fingerprint.startswith(MARKED):
            return (
                "the data has changed since training, and [holdout] takes the test set from the data; "
                "check that no training example has been moved into the test set"
            )
        if fingerprint.startswith(CONTENT):
            texts = {
                Relation.SAME: f"the data has changed since training; {_CORRECTIONS}",
                Relation.REPLACED: _REHASHED,
            }
            return texts.get(relation(fingerprint, own_samples), _MAYBE_REHASHED)
        return f"the data has changed since training and the split is not stable, {OVERLAP}; {_UNSTABLE_REMEDY}"
    if is_stable(fingerprint):
        return "" if relation(fingerprint, own_samples) is Relation.SAME else _MAYBE_REPLACED
    may_have_trained = lineage is not None and (inherited is not None or not lineage.is_complete)
    is_unchanged = has_digest and any(has_same_test_set(fingerprint, other) for other in inherited or ())
    if not may_have_trained or is_unchanged:
        return ""
    if fingerprint.startswith((CONTENT, UNCHECKED_CONTENT)):
        return f"{_UNKNOWN}; {_CORRECTIONS}"
    if fingerprint.startswith(MARKED):
        return f"{_UNKNOWN}; check that no training example has been moved into the test set"
    return f"the split is not stable, and {_UNKNOWN}, {OVERLAP}; {_UNSTABLE_REMEDY}"


def format_warnings(general: Iterable[str], by_site: Mapping[str, Iterable[str]]) -> list[str]:
    """Format warnings for display: one line per text, with the first sites that it applies to.

    Example:
        >>> format_warnings([], {"b": ["check age"], "a": ["check age"]})
        ['a, b: check age']
    """
    sites_of: dict[str, list[str]] = {}
    for site in sorted(by_site):
        for warning in by_site[site]:
            sites_of.setdefault(warning, []).append(site)
    lines = list(general)
    for warning, sites in sites_of.items():
        more = f" and {len(sites) - 3:,} more sites" if len(sites) > 4 else ""
        lines.append(f"{', '.join(sites[:3] if more else sites)}{more}: {warning}")
    return lines


def failure_of_problems(report: Mapping[str, Any], key: str) -> Failure:
    """Return the failure of a site whose data check reports problems under this key."""
    faults = report.get(FAULTS)
    is_fault = isinstance(faults, list | tuple) and key in faults
    return Failure(code="task_failed", reason="; ".join(map(str, report[key])), cause=Cause.FAULT if is_fault else None)
