"""The pipeline file as dataclasses, with the checks that need no access to the centre.

``PipelineConfig`` is the definition that the centre stores and an execution keeps as its snapshot. Its ``run`` and
``gate`` are tables: ``fl pipeline apply`` replaces paths with the files' contents.
"""

from __future__ import annotations

import dataclasses
import json
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Annotated, Any

from fl.config import check_range, check_site_name, dotted, key_matching, keys_of, load, located, names, to_dict
from fl.config.bounds import Range, check_bounds
from fl.config.lines import check_line
from fl.config.toml import MAX_DEPTH
from fl.errors import ConfigError
from fl.runfile import DataSection, RunConfig, raw_tables
from fl.runfile.masking import with_default_masking
from fl.runfile.written import is_stored
from fl.serving.release import MAX_SHADOW_S, Limits
from fl.system.text import counted
from server.settings.gate import AS_TRAINED, Gate
from server.settings.schedule import Schedule, check_time_zone

MAX_DEFINITION_BYTES = 256 * 1024
"""Maximum size of a definition as JSON, including its run and gate, but not its code."""
MAX_PIPELINES = 500
"""Maximum number of pipelines per project."""
MAX_DESCRIPTION = 500
MAX_SOURCE = 255
"""Maximum length of a source, a revision or the reason for a suspension."""
DEFAULT_SOAK_S = 3600.0
_SURROGATE = re.compile("[\ud800-\udfff]")
_BARE_KEY = re.compile(r"[A-Za-z0-9_-]+")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ReleaseConfig:
    """The ``[release]`` table: the options with which ``fl pipeline release`` rolls out the promoted model."""

    sites: tuple[str, ...] = ()
    """IDs of the sites that receive the release. Empty: all sites whose policy allows the model."""

    canary: dict[str, str] = dataclasses.field(default_factory=dict)
    """Labels of the sites that receive the release first."""

    soak_s: Annotated[float | None, Range(at_least=0, at_most=MAX_SHADOW_S)] = None
    """Seconds for which only the canary sites serve the release. Unset: 3600."""

    shadow_s: Annotated[float, Range(at_least=0, at_most=MAX_SHADOW_S)] = 0.0
    """Seconds for which each site runs the release in shadow mode before it switches."""

    limits: Limits = dataclasses.field(default_factory=Limits)
    """Thresholds for the automatic rollback at each site."""

    def __post_init__(self) -> None:
        with located("release.sites"):
            for site in self.sites:
                check_site_name(site)
        _check_labels("release.canary", self.canary)
        check_bounds(self, "release.")
        if self.soak_s is not None and not self.canary:
            raise ConfigError("release.soak_s applies to canary sites", hint='add canary = { region = "north" }')
        if self.limits.max_disagreement is not None and not self.shadow_s:
            raise ConfigError("release.limits.max_disagreement is measured in shadow mode", hint="add shadow_s = 3600")

    @property
    def canary_soak_s(self) -> float:
        """The duration of the canary phase; 0 without canary sites."""
        return 0.0 if not self.canary else DEFAULT_SOAK_S if self.soak_s is None else self.soak_s


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class PipelineConfig:
    """A pipeline file. The pipeline's name is the file's name without ``.toml``."""

    description: str = ""
    """What the pipeline is for, in up to 500 characters."""

    run: dict[str, Any] | None = None
    """The training run: the path of a run file, or its tables inline. Unset: the pipeline only evaluates ``model``."""

    model: str | None = None
    """Alias of the model that a pipeline without ``run`` evaluates against its gate."""

    schedule: str | None = None
    """A cron expression with five fields, or a macro such as ``@daily``. Unset: only a trigger starts the pipeline."""

    time_zone: str = "UTC"
    """The IANA time zone of ``schedule``."""

    starting_deadline_s: Annotated[float | None, Range(at_least=10)] = None
    """Seconds after a scheduled time within which its execution may still start. Unset: no deadline."""

    suspend: bool = False
    """Whether the pipeline is suspended. ``fl pipeline resume`` cannot override ``true``."""

    min_new_data: Annotated[int | float | None, Range(above=0, at_most=1_000_000_000_000)] = None
    """Skip the execution unless the sites' data grew by this much since the last training: a fraction (``0.05``) or a
    number of examples (``500``). It cannot be combined with ``[privacy]``."""

    sites: dict[str, str] = dataclasses.field(default_factory=dict)
    """Labels that a site must have to take part, resolved for each execution. Empty: all sites."""

    priority: Annotated[int, Range(at_least=-1000, at_most=1000)] = 0
    """Queue priority of the pipeline's runs; higher values start first within the project."""

    warm_start: str | None = None
    """Alias of the model that training starts from. It must exist, unless it is also ``promote``."""

    gate: dict[str, Any] | None = None
    """Thresholds that the model must meet: the path of a gate file, or its tables inline."""

    against: str | None = None
    """Alias of the baseline model for the gate's ``[against]`` table. Unset: the alias in ``promote``. Any other
    alias must exist."""

    promote: str | None = None
    """The alias to point at the trained model if it passes the gate."""

    release: ReleaseConfig | None = None
    """Release the promoted model to the sites. Without the table, an execution ends with the promotion."""

    code: dict[str, str] | None = None
    """API only: the files of a custom task by relative path, in Base64. ``fl pipeline apply`` reads them from the run
    file's directory. Responses have each file's SHA-256 instead."""

    def __post_init__(self) -> None:
        for key, keys in (("run", raw_tables.own_keys(RunConfig, self.run or {})), ("gate", keys_of(Gate))):
            with located(key):
                object.__setattr__(self, key, key_matching.respelled(getattr(self, key), keys))
        if not all(isinstance(text, str) for text in (self.code or {}).values()):
            raise ConfigError("code must map the path of each file to its content in Base64")
        check_line("description", self.description, MAX_DESCRIPTION)
        for key in ("model", "warm_start", "against", "promote"):
            if (alias := getattr(self, key)) is not None:
                names.MODEL.check(alias, key=key)
        check_time_zone(self.time_zone)
        if self.cron is None and self.starting_deadline_s is not None:
            raise ConfigError("starting_deadline_s applies to scheduled times", hint="add schedule, or remove the key")
        check_bounds(self)
        _check_labels("sites", self.sites)
        if self.run is None:
            self._check_monitoring()
        elif self.model is not None:
            raise ConfigError("run and model exclude each other", hint="to train from a model, set warm_start")
        if self.release and not self.promote:
            raise ConfigError("[release] releases the promoted model, but promote is unset", hint='promote = "ALIAS"')
        compares = bool(self.gate and self.gate.get("against"))
        if compares and self.baseline is None:
            raise ConfigError("gate.against needs a baseline model", hint="set against or promote to an alias")
        if self.against and not compares:
            raise ConfigError("against is set, but the gate has no [against] table", hint="add one, or remove the key")

    def _check_monitoring(self) -> None:
        if self.model is None:
            raise ConfigError("neither run nor model is set", hint="set run to train, or model to evaluate an alias")
        if self.gate is None:
            raise ConfigError("gate is missing", hint="a pipeline without run evaluates model against a gate")
        for key in ("min_new_data", "warm_start", "promote", "release", "code"):
            if getattr(self, key) is not None:
                raise ConfigError(f"{key} applies to training, but run is unset", hint=f"remove {key}, or set run")
        if self.against == self.model:
            raise ConfigError("against and model are the same alias", hint="a model is not compared with itself")

    @property
    def cron(self) -> Schedule | None:
        """The schedule with its time zone."""
        return None if self.schedule is None else Schedule(self.schedule, self.time_zone)

    @property
    def baseline(self) -> str | None:
        """The alias that the gate's ``[against]`` table compares with."""
        return self.against or self.promote

    def missing_alias(self, exists: Callable[[str], object]) -> str:
        """Describe a needed alias that is missing. That of ``promote`` may be, before its first model."""
        for key, alias in (("against", self.against), ("warm_start", self.warm_start)):
            if alias and alias != self.promote and not exists(alias):
                return f"{key} names the alias {alias}, which does not exist"
        return ""

    @property
    def stages(self) -> tuple[str, ...]:
        """The names of the stages that an execution has, in order."""
        settings = {
            "data_check": self.min_new_data,
            "train": self.run,
            "gate": self.gate,
            "promote": self.promote,
            "release": self.release,
        }
        return tuple(stage for stage, setting in settings.items() if setting is not None)

    def run_config(self) -> RunConfig | None:
        """Parse ``run``, with the masking that a submission gets.

        Raises:
            ConfigError: If it is not a valid run file.
        """
        with located("run"):
            return (
                None if self.run is None else with_default_masking(RunConfig.from_dict(raw_tables.deployed(self.run)))
            )

    @classmethod
    def from_dict(cls, values: Mapping[str, Any]) -> PipelineConfig:
        """Build a definition. The contents of ``run`` and ``gate`` are checked when the pipeline is applied.

        Raises:
            ConfigError: On an unknown key, a wrong type, a value out of its range, or keys that contradict each other.
        """
        return load(cls, values)

    def to_dict(self) -> dict[str, Any]:
        """Convert to plain data; the inverse of ``from_dict``."""
        return to_dict(self)

    def to_json(self) -> str:
        """The stored form."""
        return to_json(self.to_dict())


def stored_values(definition: Mapping[str, Any]) -> list[str]:
    """Describe the values of a stored definition that differ from the defaults which its files would get now."""
    run, gate = definition.get("run"), definition.get("gate") or {}
    if run is None and gate.get("secagg") == AS_TRAINED:
        return ["the gate is masked only if its model's run was, instead of always"]
    if run is None or not is_stored(run):
        return []
    stored = _stored_in_run(run)
    if run.get("secagg") is False:
        stored.append("secagg is false instead of true")
    return stored


def _stored_in_run(run: Mapping[str, Any]) -> list[str]:
    try:
        config = RunConfig.from_dict(run)
    except ConfigError:  # its executions name the cause
        return []
    try:
        defaults = flattened(config.as_new_run().to_dict())
    except ConfigError as err:
        return [err.message]
    stored = flattened(config.to_dict())
    if not config.data:
        stored |= flattened({"data": to_dict(DataSection())})
    return [
        f"{key} is {json.dumps(stored[key]) if key in stored else 'unset'} instead of {json.dumps(value)}"
        for key, value in defaults.items()
        if stored.get(key) != value and (config.code or not key.startswith("code."))
    ] + ["[code] is absent, so only the task's own module is sent"] * (":" in config.task["name"] and not config.code)


def to_json(definition: Mapping[str, Any]) -> str:
    """Serialise a definition with sorted keys, and with TOML's dates as text.

    Raises:
        ConfigError: If it is nested too deeply, or has a number that is not finite or text that is not valid Unicode.
    """
    _check_values(definition, "", 0)
    return json.dumps(definition, sort_keys=True, default=str)


def _check_values(value: Any, key: str, depth: int) -> None:
    if depth > MAX_DEPTH:
        raise ConfigError(f"{key[:80]}: more than {MAX_DEPTH} nested tables or lists")
    if isinstance(value, float):
        check_range(key, value)
    elif isinstance(value, str) and _SURROGATE.search(value):
        raise ConfigError(f"{key or 'a key'} has text that is not valid Unicode")
    elif isinstance(value, Mapping):
        for name, item in value.items():
            _check_values(name, key, depth)
            _check_values(item, dotted(key, name), depth + 1)
    elif isinstance(value, (list, tuple)):
        for item in value:
            _check_values(item, key, depth + 1)


def combined(problems: Sequence[ConfigError]) -> ConfigError:
    """Return one error with a line for each problem, and each problem's hint in parentheses."""
    if len(problems) == 1:
        return ConfigError(names.printable(problems[0].message), hint=problems[0].hint)
    lines = (names.printable(err.message + (f" ({err.hint})" if err.hint else "")) for err in problems)
    return ConfigError("\n".join(dict.fromkeys(lines)))


def flattened(tables: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Map each dotted key of nested tables to its value. An empty table is a value, because it can enable a feature."""
    values: dict[str, Any] = {}
    for key, value in tables.items():
        path = prefix + (key if _BARE_KEY.fullmatch(key) else json.dumps(key))
        values |= flattened(value, f"{path}.") if isinstance(value, Mapping) and value else {path: value}
    return values


def _check_labels(key: str, labels: Mapping[str, Any]) -> None:
    if len(labels) > names.MAX_LABELS:
        raise ConfigError(f"{key} has {counted(len(labels), 'label')}, must have at most {names.MAX_LABELS}")
    for label, value in labels.items():
        names.LABEL.check(label, key=f"a key of {key}")
        if not isinstance(value, str):
            raise ConfigError(f"{key}.{label} is {value!r}, must be a string")
        names.LABEL.check(value, key=f"{key}.{label}")
