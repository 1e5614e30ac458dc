"""Load, validate and vary scenarios, the input of ``simulate`` and ``fl sim``. A scenario is one experiment in TOML.

It has the tables of a run file (``fl.runfile``) plus simulation-only tables: population, devices, links, faults,
attacks, engine, hyperparameter sweep and expected results. A run file is also a valid scenario. The journal stores the
simulation-only tables in ``config.json`` under ``simulation``.
"""

from __future__ import annotations

import copy
import dataclasses
import json
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from fl.aggregation import data_checks
from fl.aggregation.waiting.time_limits import MAX_SILENCE_S
from fl.config import key_matching, keys_of, load, located, to_dict, unknown
from fl.data.partitioning import SplitConfig
from fl.errors import ConfigError
from fl.journal import upgrade
from fl.journal.event_log import EVENTS, load_config
from fl.metrics.thresholds import Interval
from fl.projects.script import is_script
from fl.runfile import RunConfig, defaults, options, raw_tables
from fl.runfile.ineffective_keys import with_resolved_overlap, with_task_directions
from fl.runfile.marked_defaults import is_written, without_unwritten_deadline
from fl.runfile.population import Population, PopulationConfig
from fl.runfile.privacy_defaults import renamed_limits
from fl.runfile.raw_tables import put
from fl.runfile.sweep import SEED_KEY, Sweep
from fl.runfile.written import Written, dotted_keys, is_stored, keys_in, written_of
from fl.system import user_packages
from fl.system.current_task import command_line
from fl.system.text import counted
from fl.tasks.base import Task
from fl.tasks.user_code.outline import Outline
from fl.tasks.weights import adapters, weight_files
from simulations.engine.choose import recorded
from simulations.engine.config import EngineConfig
from simulations.world.attacks import HostileConfig
from simulations.world.devices import DeviceConfig, LinkConfig
from simulations.world.faults import FaultConfig

RUN_TABLES = tuple(field.name for field in dataclasses.fields(RunConfig) if field.name != "simulation")
_RUN_KEYS = ("version", *RUN_TABLES)
_KEEP_STORED = ("run.name", "run.seed", "run.rounds")
SIMULATION = "simulation"
SHIPPED = Path(__file__).with_name("scenarios")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class AboutSection:
    """The ``[scenario]`` table: the experiment's purpose and expected results."""

    title: str = ""
    """The experiment in one line."""

    teaches: str = ""
    """What the experiment demonstrates."""

    expect: dict[str, Any] = dataclasses.field(default_factory=dict)
    """Bounds on the results, by name: ``accuracy = { at_least = 0.9 }``. A run that misses one reports it and exits
    with status 1."""

    def __post_init__(self) -> None:
        bounds = {}
        for figure, bound in self.expect.items():
            where = f"scenario.expect.{figure}"
            if not isinstance(bound, (Mapping, Interval)):
                raise ConfigError(f"{where} is {bound!r}, must be a table", hint=f"{figure} = {{ at_least = 0.9 }}")
            bounds[figure] = bound if isinstance(bound, Interval) else load(Interval, bound, table=where)
            if not str(bounds[figure]):
                raise ConfigError(f"{where} has no bound", hint=f"{figure} = {{ at_least = 0.9 }}")
        object.__setattr__(self, "expect", bounds)


@dataclasses.dataclass(frozen=True, slots=True)
class Variant:
    """One run of a sweep.

    Attributes:
        name: A name that is stable and unique within the sweep.
        label: The name without the seed, shared by runs that differ only in their seed.
        settings: The value of each sweep axis.
        seed: The run's seed.
        scenario: The scenario with these settings applied.
    """

    name: str
    label: str
    settings: Mapping[str, Any]
    seed: int
    scenario: Scenario


class _Defaulted(dict[str, Any]):
    """``Scenario.defaulted``, with the keys that the file did set. Both survive copies of the scenario."""

    _written: Written = None


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Scenario:
    """A simulation experiment: a run file plus the simulated environment."""

    config: RunConfig
    """The tables of the run file."""

    population: PopulationConfig = dataclasses.field(default_factory=PopulationConfig)
    """The simulated sites."""

    split: SplitConfig | None = None
    """How the task's dataset is partitioned among the sites, IID or non-IID. Without this table each site takes an
    equal part, like a deployed site that has no data of its own."""

    devices: tuple[DeviceConfig, ...] = ()
    """Device types and their shares of the sites. Without any, training takes no simulated time."""

    links: tuple[LinkConfig, ...] = ()
    """Network link types and their shares of the sites. Without any, transfers take no simulated time."""

    faults: FaultConfig = dataclasses.field(default_factory=FaultConfig)
    """Dropouts, crashes and stragglers during training."""

    hostile: tuple[HostileConfig, ...] = ()
    """Attack types and their shares of the sites."""

    engine: EngineConfig = dataclasses.field(default_factory=EngineConfig)
    """How sites are trained on this computer."""

    scenario: AboutSection = dataclasses.field(default_factory=AboutSection)
    """The experiment's purpose and expected results."""

    sweep: Sweep = dataclasses.field(default_factory=Sweep)
    """The hyperparameter sweep for ``fl sim sweep``; ``fl sim run`` ignores it."""

    defaulted: Mapping[str, Any] = dataclasses.field(default_factory=dict, compare=False, repr=False)
    """Not a table: the values of the unset keys whose defaults depend on the rest of the file, for ``changed``."""

    def __post_init__(self) -> None:
        if self.population.is_numbered:  # otherwise checked after the sites are loaded
            self.check_counts(self.population.sites)

    def check_counts(self, sites: int) -> None:
        """Check that no setting needs more sites than exist.

        Raises:
            ConfigError: Naming the key.
        """
        for key, count in (
            ("round.cohort", self.config.round.cohort),
            ("round.min_online", self.config.round.min_online),
            ("evaluation.cohort", self.config.evaluation.cohort),
        ):
            if isinstance(count, int) and count > sites:
                raise ConfigError(
                    f"{key} is {count}, but there {'is' if sites == 1 else 'are'} only {counted(sites, 'site')}",
                    hint=f"{key} = {sites}, or population.sites = {count}",
                )

    def create_population(self, task: Task) -> Population:
        """Create the sites, with the run's train/evaluation split.

        Raises:
            ConfigError, TaskError: If the task's data cannot be assigned to the sites.
        """
        config = self.config
        model = None if config.holdout else config.run.initial_model
        inherited = data_checks.of_model(model, assume_pretrained=config.evaluation.assume_pretrained)
        split = data_checks.requested(config.evaluation.split, config.holdout, inherited)
        return Population(self.population, self.split, task, config.run.seed, split)

    @property
    def is_timed(self) -> bool:
        """Whether anything takes simulated time, so that the run's clock is simulated."""
        return bool(self.devices or self.links) or self.faults != FaultConfig()

    # ---- reading ----

    @classmethod
    def from_dict(cls, tables: Mapping[str, Any]) -> Scenario:
        """Validate and load a scenario from its tables, or from the content of a journal's ``config.json``.

        Raises:
            ConfigError: On an unknown key (the hint names the closest), a wrong type, or a value out of its range.
        """
        return cls.from_tables(tables, is_stored=is_stored(tables))

    @classmethod
    def from_tables(cls, tables: Mapping[str, Any], *, is_stored: bool) -> Scenario:
        """``from_dict``, for a caller that knows whether the tables still need their defaults."""
        with key_matching.suggesting(
            lambda: [*raw_tables.suggested_keys(RunConfig, tables), *keys_of(Scenario)], tables
        ):
            return cls._from_respelled(raw_tables.respelled(RunConfig, tables), is_stored=is_stored)

    @classmethod
    def _from_respelled(cls, tables: dict[str, Any], *, is_stored: bool) -> Scenario:
        tables |= tables.pop(SIMULATION, None) or {}
        if not is_stored:
            raw_tables.check_secagg(tables)
        written = keys_in(tables)
        added = [field.name for field in dataclasses.fields(cls) if field.name not in ("config", "defaulted")]
        for key in tables:
            if key not in _RUN_KEYS and key not in added:
                raise key_matching.unknown_key(
                    key, "", {name: name for name in (*_RUN_KEYS, *added)}, code="unknown_name"
                )
        run_file = {key: tables.pop(key) for key in _RUN_KEYS if key in tables}
        config = RunConfig.from_tables(run_file, is_stored=is_stored)
        if not is_stored and isinstance(engine := tables.get("engine", {}), Mapping):
            tables["engine"] = {**defaults.engine_defaults(config.task), **engine}
        resolved = config.to_dict()
        sweep = tables.pop("sweep", {})
        if not isinstance(sweep, Mapping):
            raise ConfigError(f"sweep is {sweep!r}, must be a table")
        axes = Sweep.from_dict(sweep).to_dict()
        sweep = key_matching.respelled(axes, {**keys_of(Scenario), **raw_tables.own_keys(RunConfig, resolved, axes)})
        for key, kind in (("devices", DeviceConfig), ("links", LinkConfig), ("hostile", HostileConfig)):
            if key in tables:
                tables[key] = _entries(key, kind, tables[key])
        scenario = load(cls, {"config": config, **tables, "sweep": Sweep.from_dict(sweep)})
        if not is_stored:
            scenario = scenario.with_unset(defaults.unset_keys(resolved, written), written)
        if scenario.sweep:
            scenario.variants()  # report invalid sweep keys before any run starts
        return scenario

    def with_unset(self, keys: Iterable[str], written: Written) -> Scenario:
        """Return the scenario with a record of the keys that have a default, and of those that its file has."""
        tables = {**self.config.to_dict(), "engine": to_dict(self.engine)}
        defaulted = _Defaulted({key: value for key in keys if (value := _lookup(tables, key)) is not None})
        defaulted._written = written
        return dataclasses.replace(self, defaulted=defaulted)

    @classmethod
    def from_file(cls, path: Path | str) -> Scenario:
        """Load a scenario file or a journal's ``config.json``. Relative paths are resolved against the file.

        Raises:
            ConfigError: Also if the file is missing or cannot be read.
            TaskError: If a custom task cannot be imported.
        """
        path = Path(path)
        if path.suffix == ".json":
            return cls.from_journal(path.parent) if (path.parent / EVENTS).exists() else cls.from_dict(_read_json(path))
        return cls.from_dict(raw_tables.read(path)).with_resolved_paths(path.resolve().parent)

    @classmethod
    def from_journal(cls, directory: Path | str) -> Scenario:
        """Load a journal's scenario, including the execution mode that the run chose.

        Raises:
            JournalError: If it is not a journal, or its configuration was changed.
        """
        directory = Path(directory)
        found = cls.from_dict(load_config(directory))
        return dataclasses.replace(found, engine=recorded(directory, found.engine))

    def with_resolved_paths(self, directory: Path | str) -> Scenario:
        """Return the scenario with paths resolved against a directory, after validating its task and strategy.

        A model that is named on the Hugging Face Hub is downloaded, and its name is replaced by its folder. Likewise,
        an initial model of ``torch.save`` is replaced by its conversion.

        Raises:
            ConfigError, TaskError: If a path does not exist, or the task or strategy rejects its options.
        """
        from fl.aggregation.variables import check_maskable, check_variables
        from fl.flower.strategy_factory import create_aggregator
        from fl.tasks import hub, registry

        directory = Path(directory)
        if ":" in self.config.task["name"]:
            user_packages.add_project(directory)
        config = dataclasses.replace(self.config, task=hub.with_downloaded_models(self.config.task, directory))
        with command_line.hidden(bool(self.engine.isolate_sites)):
            task = registry.create(config.task["name"], options(config.task), search_path=directory)
        table = {
            key: str(value) if isinstance(value := getattr(task, key, option), Path) else option
            for key, option in config.task.items()
        }
        aggregator = create_aggregator(config.strategy, directory)
        check_variables(aggregator, config, task)
        if config.secagg:
            check_maskable(aggregator, config.strategy["name"])
        run, population = config.run, self.population
        if run.initial_model:
            adapters.refuse_peft_folder(directory / run.initial_model)
            run = dataclasses.replace(run, initial_model=str(_resolve_existing(directory, run.initial_model)))
        if population.fleet:
            population = dataclasses.replace(population, fleet=str(_resolve_existing(directory, population.fleet)))
        if population.data:
            population = dataclasses.replace(population, data=str(_resolve_existing(directory, population.data)))
        config = dataclasses.replace(config, task=table, run=run)
        return dataclasses.replace(self, config=config, population=population)._with_converted_model()

    def _with_converted_model(self) -> Scenario:
        model = self.config.run.initial_model
        if not model or not weight_files.needs_conversion(Path(model)):
            return self
        adapters.refuse_peft_folder(Path(model))
        run = dataclasses.replace(self.config.run, initial_model=str(weight_files.converted(Path(model))))
        return dataclasses.replace(self, config=dataclasses.replace(self.config, run=run))

    # ---- writing ----

    def to_dict(self) -> dict[str, Any]:
        """All tables as plain data, defaults filled in; ``from_dict`` gives the same object back."""
        return {
            **self.config.to_dict(),
            **self.simulation_tables(),
            **({"sweep": self.sweep.to_dict()} if self.sweep else {}),
        }

    def simulation_tables(self) -> dict[str, Any]:
        """Return the simulation-only tables as plain data, without the sweep."""
        tables = to_dict(self)
        return {key: table for key, table in tables.items() if key not in ("config", "sweep", "defaulted")}

    def run_config(self) -> RunConfig:
        """Return the configuration that the journal stores: the run file plus the simulation-only tables."""
        return dataclasses.replace(self.config, simulation=self.simulation_tables())

    # ---- variations ----

    def unswept(self) -> Scenario:
        """Return the scenario without its sweep."""
        return dataclasses.replace(self, sweep=Sweep())

    def changed(self, settings: Mapping[str, Any]) -> Scenario:
        """Return a copy with dotted keys overridden, e.g. ``{"training.learning_rate": 0.1}``.

        The defaults are selected again, as if the file had been edited. A stored run's scenario keeps its keys,
        unless more of its run file changes than the name, the seed and the number of rounds.

        Raises:
            ConfigError: If a key is unknown or a value is invalid.
        """
        tables = copy.deepcopy(without_unwritten_deadline(self.to_dict()))
        settings = key_matching.respelled(settings, raw_tables.own_keys(RunConfig, tables, settings))
        known = written_of(self.defaulted)
        written = dict(known or {})
        is_new = isinstance(self.defaulted, _Defaulted)
        if is_new:
            tables = self._without_defaults(tables)
        elif any(key.partition(".")[0] in _RUN_KEYS and key not in _KEEP_STORED for key in settings):
            is_new, tables = True, defaults.without_keys(tables, defaults.unset_keys(tables, None))
        if written.get("personalisation.method") == "none":  # its other keys apply again if the method changes
            kept = {key.partition(".")[2]: written[key] for key in written if key.startswith("personalisation.")}
            tables.setdefault("personalisation", kept)
        for key, value in settings.items():
            if key == "personalisation" and value in ({}, "none"):
                value = {"method": "none"}
            put(tables, key, copy.deepcopy(value))
            if key == "secagg.clip":
                tables["secagg"].pop("clip_grows", None)
            written = {name: old for name, old in written.items() if not name.startswith(f"{key}.")}
            written.update(dotted_keys(key, value))
        changed = self.from_tables(tables, is_stored=not is_new)
        return changed.with_unset(changed.defaulted, None if known is None else written) if is_new else changed

    def _without_defaults(self, tables: Mapping[str, Any]) -> dict[str, Any]:
        """Remove the keys that have their default, unless a program has replaced it since."""
        unset = [key for key, value in self.defaulted.items() if _lookup(tables, key) == value]
        return defaults.without_keys(tables, unset)

    def as_stored_in(self, directory: Path | str) -> Scenario:
        """Return the scenario with the keys of a journal that the same file began, if it had other defaults."""
        directory = Path(directory)
        if not (self.defaulted and (directory / EVENTS).exists() and is_simulation(directory)):
            return self
        stored = Scenario.from_journal(directory)
        if stored.config.task["name"] != self.config.task["name"]:
            return self
        if self.config.run.rounds > stored.config.run.rounds:
            stored = stored.changed({"run.rounds": self.config.run.rounds})
        if not self.differences(stored):
            return self
        earlier = self.from_tables(upgrade.with_first_defaults(self._without_defaults(self.to_dict())), is_stored=True)
        if is_script(self.config.task["name"]):
            earlier = dataclasses.replace(earlier, engine=self.engine)
        return self if earlier.differences(stored) else earlier

    def differences(self, original: Scenario) -> list[str]:
        """Return the names of the tables that differ from a stored scenario's, and affect the result."""
        ignored = ("sweep", "engine", "journal", "scenario")
        if bool(original.engine.isolate_sites) != bool(self.engine.isolate_sites):
            return ["engine"]
        own = dataclasses.replace(self, config=with_stored_keys(self.config, original.config)).to_dict()
        other = original.to_dict()
        return sorted(key for key in own.keys() | other.keys() if key not in ignored and own.get(key) != other.get(key))

    def variants(self) -> list[Variant]:
        """Return the runs of the sweep, or a single run if there is no sweep.

        Expectations apply to the unmodified scenario with any seed. Variants that change another setting have none.

        Raises:
            ConfigError: If an axis is not a scenario key, or one of its values is invalid.
        """
        base = self.unswept()
        found = []
        for point in self.sweep.points():
            seed = self.config.run.seed if point.seed is None else point.seed
            name = f"{self.config.run.name}-{point.label}" if point.label else self.config.run.name
            with located("sweep"):
                changed = base.changed({**point.settings, SEED_KEY: seed, "run.name": name})
            if not changed._is_seed_of(base):
                changed = dataclasses.replace(changed, scenario=dataclasses.replace(changed.scenario, expect={}))
            found.append(Variant(point.name or name, point.label, point.settings, seed, changed))
        return found

    def _is_seed_of(self, other: Scenario) -> bool:
        """Whether it differs from another scenario in the run's seed and name at most."""
        named = dataclasses.replace(self.config.run, seed=other.config.run.seed, name=other.config.run.name)
        return dataclasses.replace(self, config=dataclasses.replace(self.config, run=named)) == other


def shipped() -> dict[str, Path]:
    """Return the files of the built-in scenarios, by name."""
    return {path.stem: path for path in sorted(SHIPPED.glob("*.toml"))}


def shipped_file(name: str) -> Path:
    """Return the file of a built-in scenario.

    Raises:
        ConfigError: If the name is unknown. The hint names the closest match.
    """
    known = shipped()
    if name not in known:
        raise unknown("scenario", name, known)
    return known[name]


def is_simulation(directory: Path) -> bool:
    """Whether a journal is that of a simulation, and not of a deployed run.

    Raises:
        JournalError: If it is not a journal, or its configuration was changed.
    """
    return bool(load_config(directory).get(SIMULATION))


def with_stored_keys(config: RunConfig, stored: RunConfig) -> RunConfig:
    """Adopt the keys that fedfleet added to a journal's configuration, so that they do not count as changed."""
    if not (config.secagg or stored.secagg):  # false and an unwritten key mean the same to a simulation
        config = dataclasses.replace(config, secagg=stored.secagg)
    if config.secagg and stored.secagg:
        secagg = dataclasses.replace(config.secagg, clip_grows=stored.secagg.clip_grows)
        config = dataclasses.replace(config, secagg=secagg)
    if not is_written(config.round.deadline_max_s) and stored.round.deadline_max_s == MAX_SILENCE_S:
        # The journal has this default written out, so the run continues with it as its limit.
        config = dataclasses.replace(config, round=dataclasses.replace(config.round, deadline_max_s=MAX_SILENCE_S))
    if not stored.training.own_rate:  # the run passes its stored rate to every optimiser
        config = dataclasses.replace(config, training=dataclasses.replace(config.training, own_rate=None))
    if stored.privacy and stored.journal.keep_best and config.journal.keep_best is None:
        config = dataclasses.replace(config, journal=dataclasses.replace(config.journal, keep_best=True))
    limits = stored.privacy.metric_limits if stored.privacy else {}
    if "loss" in limits and config.privacy and config.privacy.metric_limits == renamed_limits(limits):
        config = dataclasses.replace(config, privacy=dataclasses.replace(config.privacy, metric_limits=limits))
    found = {key: getattr(stored.evaluation, key) for key in ("final_test", "group_name")}
    unset = {key: value for key, value in found.items() if value and getattr(config.evaluation, key) is None}
    if unset:
        config = dataclasses.replace(config, evaluation=dataclasses.replace(config.evaluation, **unset))
    if stored.privacy:
        config = with_resolved_overlap(config, Outline(sets_may_overlap=bool(stored.privacy.sets_may_overlap)))
    return with_task_directions(config, Outline(directions=stored.evaluation.directions or {}))


def _lookup(tables: Mapping[str, Any], key: str) -> Any:
    """Return the value of a dotted key; ``None`` if it is unset."""
    value: Any = tables
    for name in key.split("."):
        value = value.get(name) if isinstance(value, Mapping) else None
    return value


def _entries(key: str, kind: Any, entries: Any) -> list[Any]:
    """Load the entries of an array of tables such as ``[[devices]]``, applying presets."""
    if not isinstance(entries, (list, tuple)) or not all(isinstance(entry, Mapping) for entry in entries):
        raise ConfigError(f"{key} is {entries!r}, must be a list of tables", hint=f'[[{key}]]\nname = "…"')
    return [kind.from_dict(entry) for entry in entries]


def _resolve_existing(directory: Path, place: str) -> Path:
    """Resolve a path against a directory, and check that it exists."""
    path = (directory / place).resolve()
    if not path.exists():
        raise ConfigError(f"no such file: {path}")
    return path


def _read_json(path: Path) -> dict[str, Any]:
    try:
        tables = json.loads(path.read_text(encoding="utf-8"))
    except FileNotFoundError as err:
        raise ConfigError(f"no such file: {path}") from err
    except (OSError, ValueError) as err:
        raise ConfigError(f"cannot read {path}: {err}") from err
    if not isinstance(tables, dict):
        raise ConfigError(f"{path} does not contain a JSON object")
    return tables
