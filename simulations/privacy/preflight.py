"""The checks that a private run would fail, without running it; used by ``fl run privacy``.

Nothing here has rules of its own. Each step calls the function that the centre or a site calls during a run, the last
ones on a single record of the task's data on this computer.
"""

from __future__ import annotations

import dataclasses
from pathlib import Path

import numpy as np
from torch.utils.data import Subset

from fl.aggregation import cohort
from fl.aggregation.private import guaranteed_noisy_sites, terms_of
from fl.arrays import ArrayFile, Arrays, Layout
from fl.errors import ConfigError, TaskError
from fl.flower.strategy_factory import create_aggregator
from fl.privacy.terms import Terms
from fl.projects.script import is_script
from fl.runfile import RunConfig
from fl.runfile.population import PopulationConfig
from fl.secagg.parameters import MIN_SITES
from fl.system.text import counted
from fl.tasks.base import Site, Task
from fl.tasks.data.loading import loaders
from fl.tasks.interface.site import use_site
from fl.tasks.per_example.model import check_model, trained_names
from fl.tasks.per_example.preflight import check_task
from fl.tasks.per_example.records import Records
from fl.tasks.trainer import loop, parameters
from fl.worker import privacy
from fl.workflows.central_evaluation import centre_evaluation
from fl.workflows.complete_model import trained_arrays
from simulations.engine.worker_spec import create_task
from simulations.scenario import Scenario


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Preflight:
    """What the checks found out about a run."""

    parameters: int
    """The number of trained parameters."""

    cohort: int
    """The number of sites in a round's sum."""

    unreadable: str
    """Why the checks that need a record were skipped; empty if they were not."""


def check_run(config: RunConfig, *, sites: int, examples: int, search_path: Path) -> Preflight:
    """Check a private run with this many sites and training records (or patients) in total.

    Raises:
        FLError: The error that the centre or the sites would report.
    """
    config = Scenario(config=config, population=PopulationConfig(sites=sites)).with_resolved_paths(search_path).config
    terms, task = terms_of(config), create_task(config, search_path)
    assert terms
    model = None if is_script(config.task["name"]) else check_task(task, config.task, terms.protects, terms.metrics)
    cohort_size = _cohort_size(config, terms, sites, search_path)
    centre_evaluation(config, task)
    with use_site(Site("plan")):
        arrays = _initial_arrays(config, task)
    terms.grid(
        Layout.of(arrays).size + terms.metric_elements,
        sites=cohort_size if config.secagg else 1,
        noisy_sites=guaranteed_noisy_sites(config, cohort_size),
    )
    if terms.protects != "site":
        privacy.check_partitions("a site", examples // sites, terms)
    if model is None:
        return Preflight(parameters=Layout.of(arrays).size, cohort=cohort_size, unreadable="")
    return Preflight(
        parameters=sum(arrays[name].size for name in trained_names(model, arrays)),
        cohort=cohort_size,
        unreadable=_answer_one_record(config, terms, task, arrays),
    )


def _cohort_size(config: RunConfig, terms: Terms, sites: int, search_path: Path) -> int:
    online = max(1, sites // (terms.turns or 1)) if terms.protects == "site" else sites
    minimum = max(create_aggregator(config.strategy, search_path).minimum_updates(), MIN_SITES if config.secagg else 1)
    online = min(online, len(config.round.sites) or online)
    if (needed := cohort.min_sites_online(config.round, online, minimum=minimum)) > online:
        raise ConfigError(
            f"a round needs {counted(needed, 'site')}, but only {online} can take part",
            hint="check round.sites, round.quorum, round.min_online and the strategy's minimum",
        )
    return cohort.plan(config.round, [str(site) for site in range(online)], (), seed=0, minimum=minimum).wanted


def _initial_arrays(config: RunConfig, task: Task) -> Arrays:
    if not config.run.initial_model:
        return loop.initial_arrays(task, config.run.seed, with_frozen=bool(config.run.send_frozen))
    with ArrayFile(Path(config.run.initial_model)) as file:
        arrays = {name: array.copy() for name, array in (trained_arrays(file) or file.arrays()).items()}
    if not is_script(config.task["name"]):
        parameters.load_model(task, arrays)
    return arrays


def _answer_one_record(config: RunConfig, terms: Terms, task: Task, arrays: Arrays) -> str:
    """Run a site's computation on one record. If there is none here, return the reason: the sites have their own."""
    site, training = Site("plan"), dataclasses.replace(config.training, device="cpu")
    try:
        dataset = loaders.read(task, site)
    except Exception as err:  # a custom task may raise anything without a data directory
        return err.message if isinstance(err, TaskError) else f"{type(err).__name__}: {err}"
    if terms.protects == "site":
        check_model(task, parameters.load_model(task, arrays), dataset)
        return ""
    record = Records(Subset(Records.of(task, site, "training", terms.protects).dataset, [0]), np.arange(1))
    privacy.sum_records(task, arrays, site, training, terms, (record, record), seed=0)
    return ""
