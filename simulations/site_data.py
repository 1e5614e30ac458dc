"""Reads a custom task's datasets at the first sites before a run, and refuses sites that have the same data."""

from __future__ import annotations

import contextlib
import dataclasses
import hashlib
import io
from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any

from fl.data import data_warnings
from fl.data.holdout import BY_KEYS, holdout_of
from fl.errors import ConfigError
from fl.queries.evaluation import SelfEvaluating
from fl.report.formatting import names
from fl.tasks.base import Site, Task
from fl.tasks.data import fingerprints
from fl.tasks.data.loading import loaders
from fl.tasks.interface.site import use_site
from simulations.engine import isolation
from simulations.engine.process import is_fork_safe, run_in_child
from simulations.scenario import Scenario

if TYPE_CHECKING:
    from simulations.engine.shared_caches import Sharing

MAX_SITES, MAX_EXAMPLES = 16, 256
"""A custom task's datasets are read at this many sites; of one that loads examples one by one, this many are read."""

WHOLE_EXAMPLES = 4
"""So many examples are also compared with all their objects, which ``dataset_digest`` may not see into."""


@dataclasses.dataclass(frozen=True, slots=True)
class Digests:
    """The digests of one dataset. Both are empty if it is, and ``whole`` also if an example cannot be pickled."""

    stored: str
    whole: str


@dataclasses.dataclass(frozen=True, slots=True)
class SiteData:
    """A site's two sets, and the warnings of its loaders."""

    training: Digests
    evaluation: Digests
    warnings: tuple[str, ...]
    stored: tuple[str, str]
    """The digests of both sets for the journal, which do not depend on whether its run splits arrays by content."""


@dataclasses.dataclass(frozen=True, slots=True)
class Reading:
    """The data of the sites that could be read, and the caches that they may share."""

    sites: Mapping[str, SiteData] = dataclasses.field(default_factory=dict)
    sharing: Sharing | None = None

    def share_caches(self, task: Task, site: Site) -> None:
        """Prepare this process for the run, with one site's data."""
        if self.sharing and (variables := isolation.site_variables()):
            with _quietly():
                self.sharing.apply(variables, site, lambda site: _read_site(task, site))


def read(scenario: Scenario, task: Task) -> Reading:
    """Read the first sites' data. That may change the task's state, so use a fork, or else undo the changes."""
    if isinstance(task, SelfEvaluating):
        return Reading()
    from fl.tasks.user_code.snapshots.walk import Snapshot
    from simulations.engine.executors import TRIAL_COPIES_BYTES

    with isolation.trial(task):
        if is_fork_safe():
            try:
                return run_in_child(lambda: _read_here(scenario, task))
            except (EOFError, OSError, AssertionError):
                if is_fork_safe():  # no deadlock: the task ended the child, or this process may not have one
                    return Reading()
        state = Snapshot(task, "task", copies_bytes=TRIAL_COPIES_BYTES)
        if state.iterator:  # its position could not be restored
            return Reading()
        reading = _read_here(scenario, task)
        with contextlib.suppress(ConfigError):  # the sites refuse an array that is too large and changes again
            state.restore()
        return reading


def check(reading: Reading, scenario: Scenario) -> list[str]:
    """Return the warnings about the sites' data.

    Raises:
        ConfigError: If all sites have the same training set, or one's evaluation set is another's training set.
    """
    warnings = [warning for data in reading.sites.values() for warning in data.warnings]
    if scenario.population.examples:  # sampled sites may coincide
        return warnings
    trained = {site: data.training for site, data in reading.sites.items() if data.training.whole}
    variables = isolation.site_variables()
    # Such a task's datasets may be mere indices into data that its training finds by the site.
    may_differ = bool(variables and "current_site" in variables.names) or bool(
        reading.sharing and reading.sharing.own_name
    )
    is_certain = not may_differ and len(trained) == len(reading.sites)
    fix = "use the argument site in train_data"
    if not variables:
        fix = f"set engine.isolate_sites if the task caches its data, and {fix}"
    warnings += check_copies(trained, fix, is_certain=is_certain)
    leaking = [site for site, data in reading.sites.items() if data.evaluation in trained.values()]
    if not scenario.config.privacy:  # then each site compares its own two sets
        leaking = [site for site in leaking if reading.sites[site].evaluation != reading.sites[site].training]
    if leaking and scenario.config.evaluation.sites_every:
        problem = f"the evaluation set of {names(leaking, 3)} is identical to a training set"
        fix = "return held-out examples from evaluation_data"
        if not (may_differ or scenario.config.privacy):  # whose guarantee covers such an overlap
            raise ConfigError(f"{problem}, so the metrics would be those of training data", hint=fix, code="conflict")
        warnings.append(f"{problem}; {fix}")
    return warnings


def check_copies(by_site: Mapping[str, object], fix: str, *, is_certain: bool) -> list[str]:
    """Return a warning if some sites have equal digests.

    Raises:
        ConfigError: Instead, if all have, and the digests cover all that the sites read.
    """
    groups: dict[object, list[str]] = {}
    for site, content in by_site.items():
        groups.setdefault(content, []).append(site)
    same = max(groups.values(), key=len, default=[])
    if len(same) < 2:
        return []
    problem = f"{names(same, 3)} have identical training data"
    if is_certain and len(groups) == 1:
        raise ConfigError(f"{problem}, so the result would not be a federation's", hint=fix, code="conflict")
    return [f"{problem}; {fix}"]


def _read_here(scenario: Scenario, task: Task) -> Reading:
    from simulations.engine import shared_caches

    sharing = None
    with _quietly():
        population = scenario.create_population(task)
        sites = [population.site(name) for name in population.names[:MAX_SITES]]
        if variables := isolation.site_variables():
            found, sharing = shared_caches.read_sites(task, variables, sites, lambda site: _read_site(task, site))
        else:
            found = {}
            for site in sites:
                with use_site(site):
                    found[site.id] = _read_site(task, site)
    return Reading({site: data for site, data in found.items() if data}, sharing)


def _read_site(task: Task, site: Site) -> SiteData | None:
    with contextlib.suppress(Exception):  # the site reports it
        training = loaders.read(task, site)
        warnings = loaders.warnings_of(task, training)
        digests = _digests(training), _digests(loaders.read(task, site, "evaluation"))
        stored = _digests_by_position(task, site) or (digests[0].stored, digests[1].stored)
        return SiteData(*digests, warnings, stored)
    return None


def _digests_by_position(task: Task, site: Site) -> tuple[str, str] | None:
    """Digest the sets of a task that ``from_datasets`` may split by content, as the method ``keys`` splits them."""
    if getattr(task, "_parts", None) != ("training",) or site.split == "position":
        return None
    site = dataclasses.replace(site, split=holdout_of(site.split).as_split(BY_KEYS))
    return dataset_digest(loaders.read(task, site)), dataset_digest(loaders.read(task, site, "evaluation"))


@contextlib.contextmanager
def _quietly() -> Iterator[None]:
    import torch

    from fl.tasks.runtime.determinism import deterministic
    from simulations.engine.flower.seeding import preserve_global_state

    with (
        contextlib.redirect_stdout(io.StringIO()),
        contextlib.redirect_stderr(io.StringIO()),
        data_warnings.collect(),
        preserve_global_state(),
        deterministic(0, torch.device("cpu"), cpu_threads=1),
    ):
        yield


def _digests(dataset: Any) -> Digests:
    import torch

    from fl.tasks.runtime.determinism import deterministic
    from simulations.engine.shared_caches import digest_of

    if not (stored := dataset_digest(dataset)):
        return Digests("", "")
    with deterministic(0, torch.device("cpu"), cpu_threads=1):
        indices = range(0, len(dataset), -(-len(dataset) // WHOLE_EXAMPLES))
        whole, _ = digest_of([dataset[index] for index in indices])
    return Digests(stored, whole.hex() if whole else "")


def dataset_digest(dataset: Any) -> str:
    """Digest the arrays, numbers and texts of a dataset's examples. Journals store the result."""
    import torch
    from torch.utils.data import Subset, TensorDataset

    from fl.tasks.runtime.determinism import deterministic

    if not (size := len(dataset)):
        return ""
    if type(dataset) is Subset and type(dataset.dataset) is TensorDataset:
        dataset = TensorDataset(*dataset.dataset[torch.as_tensor(dataset.indices)])
    if type(dataset) is TensorDataset:
        return fingerprints.digest(dataset)
    with deterministic(0, torch.device("cpu"), cpu_threads=1):  # the same random transforms for every dataset
        indices = range(0, size, -(-size // MAX_EXAMPLES))
        return digest([size, *(fingerprints.digest([dataset[index]]) for index in indices)])


def digest(parts: Iterable[object]) -> str:
    """Digest values by their ``repr``."""
    return hashlib.sha256(repr(list(parts)).encode()).hexdigest()
