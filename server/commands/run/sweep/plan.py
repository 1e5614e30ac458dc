"""Enumerates the variants of a sweep, and states their total privacy cost. The centre is not asked."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from fl import console
from fl.config import located, read_toml
from fl.config.unmasked import UNMASKED_HINT
from fl.errors import ConfigError
from fl.privacy.cost import ROUNDING_SHARE, epsilon_of
from fl.runfile import RunConfig, ineffective_keys, raw_tables
from fl.runfile.masking import with_default_masking
from fl.runfile.sweep import SEED_KEY, SEEDS, Sweep
from fl.runfile.written import written_of
from fl.system.text import counted
from server import journals
from server.commands import settings

MAX_RUNS = 500

SAME_SITES = "the secure runs of a sweep need the same sites, or their difference could reveal one"


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Variant:
    """One run of a sweep."""

    name: str
    """Unique in the sweep, and safe as a file's name."""
    config: RunConfig


def variants(file: Path, overrides: Mapping[str, Any], seeds: Sequence[int] | None) -> list[Variant]:
    """Return a run file's variants.

    Raises:
        ConfigError: If the file has no sweep, or a variant is invalid.
    """
    tables = raw_tables.overridden(RunConfig, read_toml(file), overrides)
    table = tables.pop("sweep", {})
    if not isinstance(table, Mapping):
        raise ConfigError(f"sweep is {table!r}, must be a table", hint='[sweep]\n"holdout.fold" = [0, 1, 2]')
    sweep = Sweep.from_dict(table if seeds is None else {**table, SEEDS: list(seeds)})
    if not sweep:
        hint = 'pass --seeds 1,2,3, or add a [sweep] table with "key" = [values]'
        raise ConfigError(f"{file} has nothing to sweep", hint=hint)
    _check_axes(sweep, overrides)
    if note := raw_tables.ignored_note(tables):
        console.say(f"note: {note}")
    tables = raw_tables.deployed(tables)
    found: list[Variant] = []
    effects = []
    for point in sweep.points():
        if len(found) == MAX_RUNS:
            raise ConfigError(f"the sweep has more than {MAX_RUNS} runs", hint="narrow it down with fl sim sweep first")
        seed = {} if point.seed is None else {SEED_KEY: point.seed}
        with located(f"the variant {point.name}"):
            config = RunConfig.from_dict(raw_tables.overridden(RunConfig, tables, {**point.settings, **seed}))
            config = with_default_masking(config)  # now, because masked variants need a common cohort
        if not config.kind.has_rounds:
            raise ConfigError(f"{file} is {config.kind.noun}, but a sweep needs rounds", hint="use fl run start")
        found.append(Variant(name=point.name, config=_with_written_seed(config)))
        warnings = ineffective_keys.warnings(config, settings.outline(config, file), written_of(config))
        effects.append((point.settings, warnings))
    ineffective_keys.check_sweep(effects)
    _check_cohorts([variant.config for variant in found if variant.config.secagg])
    return found


def _with_written_seed(config: RunConfig) -> RunConfig:
    """Variants are compared by their common seeds, so the centre must not draw one for each."""
    return dataclasses.replace(config, run=dataclasses.replace(config.run, seed=int(config.run.seed)))


def _check_axes(sweep: Sweep, overrides: Mapping[str, Any]) -> None:
    for axis in sweep.axes:
        if axis.partition(".")[0] in raw_tables.SIMULATION_TABLES:
            raise ConfigError(f"sweep.{axis} varies a simulation, and has no effect at real sites", hint="leave it out")
    swept = [*sweep.axes, *([SEED_KEY] if sweep.seeds else [])]
    for key in overrides:
        if any(f"{key}.".startswith(f"{axis}.") for axis in swept):
            console.warn(f"--set {key} has no effect: the sweep sets this key; change [sweep] instead")


def _check_cohorts(configs: Sequence[RunConfig]) -> None:
    """Another seed does not give a script or a pretrained task another model, so this holds for all secure variants."""
    if len({frozenset(config.round.sites) for config in configs}) > 1:
        hint = f"leave it out of [sweep], or {UNMASKED_HINT}"
        raise ConfigError(f"the variants differ in round.sites, but {SAME_SITES}", hint=hint)
    for config in configs:
        is_everyone = isinstance(config.round.cohort, float) and config.round.cohort == 1
        if not is_everyone or config.round.over_selection:
            hint = f"list the sites in round.sites instead, or {UNMASKED_HINT}"
            raise ConfigError(f"round.cohort samples the sites, but {SAME_SITES}", hint=hint)


def with_fixed_cohort(config: RunConfig, sites: Sequence[str]) -> RunConfig:
    """Return a run in which every masked sum needs all of these sites."""
    if not config.secagg:
        return config
    sites = [site for site in sites if site not in (config.evaluation.external_sites or ())]
    rounds = dataclasses.replace(config.round, sites=tuple(sites), min_online=len(sites), quorum=len(sites))
    secagg = dataclasses.replace(config.secagg, max_dropout_fraction=0.0)
    data = config.data and dataclasses.replace(config.data, cohort=1.0)
    return dataclasses.replace(config, round=rounds, secagg=secagg, data=data)


def prepared(
    found: Sequence[Variant], file: Path, *, is_local: bool, dataset: str | None, purpose: str | None
) -> list[Variant]:
    """Validate every variant as ``fl run start`` does, so that none is submitted unless all are valid."""
    result = []
    for variant in found:
        with located(f"the variant {variant.name}"):
            config = journals.prepare(variant.config, file, for_centre=True, is_local=is_local)
        result.append(dataclasses.replace(variant, config=journals.with_study(config, dataset, purpose)))
    settings.review(found[0].config, file)
    return result


def total_cost(found: Sequence[Variant]) -> tuple[float, float] | None:
    """Return the ε and δ of the private runs together, at a site that takes part in all."""
    configs = [variant.config for variant in found]
    costs = [config.privacy.terms(config.run.rounds).cost for config in configs if config.privacy]
    if not costs:
        return None
    delta = min(cost.delta for cost in costs)
    return epsilon_of(sum(cost.rho for cost in costs), (1 - ROUNDING_SHARE) * delta), delta


def describe(found: Sequence[Variant], *, submitted: Collection[str]) -> Iterator[str]:
    """Yield the number of runs and their privacy cost."""
    new = [variant for variant in found if variant.name not in submitted]
    rounds = sum(variant.config.run.rounds for variant in found)
    earlier = f"; {len(found) - len(new)} were submitted earlier" if len(new) < len(found) else ""
    yield f"{counted(len(found), 'run')} with {counted(rounds, 'round')} in all{earlier}"
    exact = sum(variant.config.privacy is None for variant in found)
    if cost := total_cost(found):
        yield f"privacy cost of the private runs together: ε = {cost[0]:.2f} at δ = {cost[1]:g}, at each site"
    if exact:
        yield f"privacy cost: unbounded, because {counted(exact, 'run has', 'runs have')} no [privacy]"


def as_dict(found: Sequence[Variant]) -> dict[str, Any]:
    """Return the plan as JSON data. The cost is that of the private runs."""
    epsilon, delta = total_cost(found) or (None, None)
    return {
        "variants": [variant.name for variant in found],
        "epsilon": epsilon,
        "delta": delta,
        "runs_without_privacy": sum(variant.config.privacy is None for variant in found),
    }
