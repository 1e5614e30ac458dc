"""The run file: the complete configuration of a run, with one dataclass per TOML table.

Start at ``RunConfig``, the whole file, and ``sections``. A rule between several tables belongs in ``rules``. The
journal stores the configuration as ``config.json``, with the ``defaults`` filled in.
"""

from __future__ import annotations

import dataclasses
import functools
import logging
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Literal

from fl.config import check_range, key_matching, load, to_dict
from fl.config.fields import field_values
from fl.config.run_kinds import RunKind, kind_of
from fl.config.task_specs import analysis_spec, spec_of
from fl.config.unmasked import UNMASKED_HINT
from fl.data.holdout import Holdout
from fl.errors import ConfigError
from fl.metrics import pooled
from fl.privacy.section import PrivacySection
from fl.projects import script
from fl.projects.section import CodeSection
from fl.runfile import defaults, marked_defaults, raw_tables, written
from fl.runfile.labels import LabelsSection
from fl.runfile.rules import analysis_rules, evidence_rules, privacy_rules, script_rules
from fl.runfile.sections import (
    AnalysisSection,
    DataSection,
    EvaluationConfig,
    JournalConfig,
    MeasureSection,
    ModelPath,
    RoundConfig,
    RunSection,
    SecAggSection,
)
from fl.tasks import registry
from fl.tasks.interface.baseline_config import BaselineSection
from fl.tasks.interface.personalisation import METHODS_BY_KEY, PersonalisationConfig
from fl.tasks.interface.training import TrainingConfig
from fl.tasks.registry import comparison

__all__ = [
    "AnalysisSection",
    "DataSection",
    "EvaluationConfig",
    "Holdout",
    "JournalConfig",
    "MeasureSection",
    "ModelPath",
    "PersonalisationConfig",
    "PrivacySection",
    "RoundConfig",
    "RunConfig",
    "RunSection",
    "SecAggSection",
    "options",
]


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class RunConfig(written.RemembersKeys):
    """A run file."""

    task: dict[str, Any]
    """The learning problem: the task's ``name`` and its options."""

    code: CodeSection | None = None
    """Sends a custom task's project to the sites. The local modules that the task imports are always sent."""

    run: RunSection = dataclasses.field(default_factory=RunSection)
    """The run's name, number of rounds and seed."""

    training: TrainingConfig = dataclasses.field(default_factory=TrainingConfig)
    """Local training hyperparameters."""

    strategy: dict[str, Any] = dataclasses.field(default_factory=lambda: {"name": "fedavg"})
    """The aggregation strategy: its ``name`` and its options."""

    personalisation: PersonalisationConfig | None = None
    """Gives each site a model of its own: FedBN, FedPer, Ditto or fine-tuning. Without the table it is off."""

    round: RoundConfig = dataclasses.field(default_factory=RoundConfig)
    """Cohort selection, quorum and deadlines."""

    evaluation: EvaluationConfig = dataclasses.field(default_factory=EvaluationConfig)
    """Where and how often the model is evaluated."""

    baseline: BaselineSection | None = None
    """Compares the chosen model with each site's own, which it trains alone and keeps. Without the table it is off."""

    holdout: Holdout | None = None
    """Each site's test set, and cross-validation folds. Without the table: that of ``run.initial_model`` if there is
    one, otherwise about a fifth of the examples. Analyses other than ``gbdt`` hold out nothing by default."""

    secagg: SecAggSection | Literal[False] | None = None
    """Secure aggregation: the centre learns only sums over the sites. A deployed run has it by default, and a
    simulation only with the table or ``secagg = true``.

    ``secagg = false``, before the first table, shows each site's own results to the centre, if its owner agrees.
    """

    privacy: PrivacySection | None = None
    """Differential privacy: bounds what the run reveals about one record. Without the table it is off.

    Unless it protects whole sites, it changes the default of ``run.rounds`` to 100, that of the strategy to
    ``fedadam``, and the rates and ``privacy.clip`` to values that suit the model and the strategy; ``fl run privacy``
    shows them. A file that sets ``training.learning_rate`` must also set the strategy and ``privacy.clip``.
    """

    journal: JournalConfig = dataclasses.field(default_factory=JournalConfig)
    """Retention of checkpoints and updates."""

    data: DataSection | None = None
    """Global standardisation and category selection before round 1."""

    analysis: AnalysisSection | None = None
    """Settings of the tasks that are fitted from sums, such as ``glm``. A custom analysis needs the table, even
    if it is empty, so that the centre runs its workflow instead of training rounds."""

    labels: LabelsSection | None = None
    """The names and units in the tables and figures of an analysis. They stay at the centre."""

    measure: MeasureSection | None = None
    """Run a federated analytics query instead of training."""

    simulation: dict[str, Any] | None = None
    """The simulated sites, with their speed and reliability. ``fl sim`` writes this table."""

    def __post_init__(self) -> None:
        for table in ("task", "strategy"):
            name = getattr(self, table).get("name")
            if not isinstance(name, str) or not name:
                raise ConfigError(f"{table}.name is missing", hint=f'[{table}]\nname = "…"')
        if self.secagg is not None and not isinstance(self.secagg, SecAggSection):
            object.__setattr__(self, "secagg", SecAggSection() if self.secagg else False)
        if self.secagg is None and self.privacy and self.privacy.mode == "distributed":  # which asks for masks
            object.__setattr__(self, "secagg", SecAggSection())
        object.__setattr__(self, "task", raw_tables.respelled(RunConfig, {"task": self.task})["task"])
        object.__setattr__(self, "task", script.normalised(self.task))
        object.__setattr__(self, "code", script_rules.code_for(self.task, self.code))
        script_rules.check(field_values(self))
        if self.training.own_rate and self.training.learning_rate != TrainingConfig().learning_rate:
            object.__setattr__(self, "training", dataclasses.replace(self.training, own_rate=None))  # after an override
        if self.measure:
            object.__setattr__(self, "analysis", None)
            object.__setattr__(self, "labels", None)
            object.__setattr__(self, "baseline", None)
        elif self.task["name"] in registry.ANALYSES and not self.analysis:
            object.__setattr__(self, "analysis", AnalysisSection())
        if self.code not in (None, CodeSection()) and ":" not in self.task["name"]:
            raise ConfigError(
                f"[code] lists files or requirements, but the task {self.task['name']} is built in",
                hint="leave the table out",
                key="code",
            )
        if self.labels and not self.analysis:
            raise ConfigError("[labels] is set, but the task is not an analysis", hint="leave it out", key="labels")
        if self.analysis:
            analysis_rules.check(field_values(self))
            if not self.holdout and not analysis_spec(self.task["name"]).holds_out:
                # Stored, so that queries use the same rows.
                object.__setattr__(self, "holdout", Holdout(fraction=0.0))
        if self.privacy and self.task["name"] in registry.BUILT_IN and self.task.get("filter"):
            raise ConfigError(
                "task.filter does not support [privacy], because the number of rows is released without noise",
                hint="leave one out, or ask the owners for a dataset of these rows",
            )
        if self.evaluation.metrics is None and not self.privacy and (metrics := pooled.defaults(self.task)):
            object.__setattr__(self, "evaluation", dataclasses.replace(self.evaluation, metrics=metrics))
        evaluation = evidence_rules.evaluation_for(field_values(self))
        if evaluation.metrics != self.evaluation.metrics and self.training.metrics == self.evaluation.metrics:
            object.__setattr__(self, "training", dataclasses.replace(self.training, metrics=None))
        object.__setattr__(self, "evaluation", evaluation)
        asked, training = self.evaluation.metrics, self.training
        if asked is not None:
            pooled.check(asked, self.task)
            if not self.privacy and (completed := pooled.with_tables(asked, self.task)) != tuple(asked):
                asked = completed
                object.__setattr__(self, "evaluation", dataclasses.replace(self.evaluation, metrics=asked))
        if training.metrics != asked:
            if training.metrics is not None:
                raise ConfigError("training.metrics is not a run file key", hint="use evaluation.metrics")
            object.__setattr__(self, "training", dataclasses.replace(training, metrics=asked))
        personalisation = None if self.measure else self.personalisation
        if self.training.personalisation != personalisation:
            object.__setattr__(self, "training", dataclasses.replace(self.training, personalisation=personalisation))
        if personalisation:
            self._check_personalisation(personalisation)
        evidence_rules.check(field_values(self))
        object.__setattr__(self, "journal", evidence_rules.journal_for(field_values(self)))
        if self.journal.keep_best and not (self.evaluation.sites_every or self.evaluation.centre_every):
            raise ConfigError(
                "journal.keep_best is set, but no round is evaluated", hint="set evaluation.sites_every = 1"
            )
        weights = training.class_weights
        pooled.check_class_weights(() if weights == "balanced" else weights, self.task)
        check_range("training.final_learning_rate", training.final_learning_rate, at_most=training.learning_rate)
        if self.secagg and self.round.count_late:
            raise ConfigError(
                "round.count_late needs individual updates, which [secagg] hides",
                hint=f"leave it out, because round.deadline_s sets how long sites may take; or {UNMASKED_HINT}",
            )
        if self.secagg and self.round.open_for_s:
            raise ConfigError(
                "round.open_for_s lets sites train hours apart, but [secagg] needs them online at the same time",
                hint=f"leave it out, so that a round begins when enough sites are available; or {UNMASKED_HINT}",
            )
        if self.secagg and self.secagg.is_thin and self.privacy:
            raise ConfigError(
                'secagg.profile is "thin", but the noise of [privacy] needs 32 bits for each parameter',
                hint="leave secagg.profile out",
                key="secagg.profile",
            )
        if self.round.encoding in ("bfloat16", "float16") and (self.secagg or self.privacy) and not self.measure:
            alternatives = f'; secagg.profile = "packed16" halves masked updates; or {UNMASKED_HINT}'
            raise ConfigError(
                f"round.encoding is {self.round.encoding}, but [secagg] and [privacy] send updates as integers",
                hint="leave it out" + ("" if self.privacy else alternatives),
            )
        if self.measure:
            self._check_measure(self.measure)
        if self.holdout:
            self._check_holdout(self.holdout)
        if self.data and self.data.needs_query and not self.measure:
            self._check_data(self.data)
        if self.privacy and self.run.site_state:
            raise ConfigError(
                "run.site_state carries information about records between rounds, which [privacy] does not account for",
                hint="leave out one of them",
                code="conflict",
                key="run.site_state",
            )
        if self.privacy and self.code and self.code.work_directory:
            raise ConfigError(
                "code.work_directory carries information between rounds, which [privacy] does not account for",
                hint="leave out one of them",
                code="conflict",
                key="code.work_directory",
            )
        if self.privacy:
            privacy_rules.check(
                self.privacy,
                training,
                self.strategy["name"],
                self.round,
                self.evaluation,
                self.journal,
                self.secagg or None,
                self.measure,
            )
            privacy_rules.check_classes(self.task, training, self.evaluation)
        if (warmup := training.warmup_rounds) and warmup >= self.run.rounds:
            raise ConfigError(
                f"training.warmup_rounds is {warmup}, but run.rounds is only {self.run.rounds}",
                hint="the warm-up would never finish: raise run.rounds, or lower training.warmup_rounds",
            )

    @property
    def kind(self) -> RunKind:
        """The kind of run that the file describes."""
        return kind_of(field_values(self))

    @property
    def has_masked_sums(self) -> bool:
        """Whether the run needs three sites and a roster. A data check has no sum, unless it counts rounded rows."""
        is_only_check = self.measure and self.measure.question == "readiness" and self.measure.counts != "rounded"
        return bool(self.secagg) and not is_only_check

    @property
    def uses_site_state(self) -> bool:
        """Whether the sites keep state between rounds; see ``fl.tasks.interface.state``."""
        if script.is_script(self.task["name"]) and self.run.site_state is None:
            return not (self.measure or self.privacy)
        return self.strategy["name"] == "scaffold" or bool(self.run.site_state or self.training.personalisation)

    @property
    def _asks_for_intervals(self) -> bool:
        """Whether the sites are asked for the sums that need their owners' ``data.intervals``."""
        return bool(self.evaluation.intervals or self.baseline) and not self.privacy

    @property
    def _stores_at_sites(self) -> bool:
        """Whether any request needs the sites' state: that of rounds, a baseline, or a paired difference."""
        is_paired = self._asks_for_intervals and self.measure is not None and len(self.measure.models) == 2
        return self.uses_site_state or self.baseline is not None or is_paired

    def analysis_split(self) -> str:
        """Return the split of an analysis. Without ``[holdout]``, only boosted trees hold out a test set."""
        return (self.holdout or Holdout()).as_split()

    def _check_personalisation(self, table: PersonalisationConfig) -> None:
        cause = f'personalisation.method is "{table.method}"'
        if self.privacy and table.method != "finetune":
            raise ConfigError(
                f"{cause}, which keeps state computed from records between rounds; [privacy] does not account for that",
                hint='use the method "finetune", which runs after the last release',
            )
        if self.privacy and table.learning_rate is None:
            raise ConfigError(
                "personalisation.learning_rate is missing; with [privacy], training.learning_rate does not apply",
                hint="learning_rate = 0.01",
            )
        if table.has_local_tensors and self.evaluation.centre_every:
            raise ConfigError(
                f"{cause}, so the centre has no complete model for evaluation.centre_every",
                hint="set it to 0; the sites evaluate their personalised models",
            )
        if table.has_local_tensors and self.run.send_frozen:
            raise ConfigError(
                f"{cause}, so model files cannot be complete as run.send_frozen = true asks", hint="leave it out"
            )
        if self.run.site_state is False:
            raise ConfigError(f"{cause}, which needs site state, but run.site_state is false", hint="leave it out")

    def _check_measure(self, measure: MeasureSection) -> None:
        if self.privacy and measure.counts == "rounded":
            raise ConfigError(
                'measure.counts = "rounded" releases counts without noise, which [privacy] does not allow',
                hint="leave it out",
            )
        if self.privacy and measure.models and self.task["name"] in registry.ANALYSES:
            raise ConfigError(
                f"the task {self.task['name']} cannot be evaluated with [privacy], and its fit was not private either",
                hint="leave the table out; [secagg] hides each site's metrics",
            )
        allowed = comparison.model_options(self.task, is_private=bool(self.privacy))
        if keys := sorted({key for table in measure.model_options or () for key in table} - allowed):
            raise ConfigError(
                f"measure.model_options sets {keys[0][:63]!r}, in which models of this task may not differ",
                hint=f"allowed: {', '.join(sorted(allowed)) or 'none'}",
                code="invalid_value",
                key="measure.model_options",
            )

    def _check_holdout(self, holdout: Holdout) -> None:
        if self.evaluation.split == "position":
            raise ConfigError('[holdout] does not support evaluation.split = "position"', hint="leave the key out")
        if holdout.fraction == 1 and not self.measure:
            raise ConfigError("holdout.fraction is 1, which leaves no examples for training", hint="fraction = 0.2")
        if self.privacy:
            holdout.check_private()
        if holdout.is_empty and self.journal.keep_best and not self.evaluation.centre_every:
            raise ConfigError(
                "journal.keep_best is set, but holdout.fraction = 0 leaves no examples to evaluate on",
                hint="leave journal.keep_best out",
            )

    def _check_data(self, data: DataSection) -> None:
        name = self.task["name"]
        if not spec_of(self.task).standardises and ":" not in name:
            raise ConfigError(f"[data] applies to columns, but the task {name} has none", hint="leave the table out")
        if self.privacy:
            raise ConfigError(
                "[data] needs exact means and counts, which reveal more than [privacy] allows",
                hint="leave it out, and set task.scale from public statistics",
            )
        if data.classes == "found" and self.training.class_weights not in (None, "balanced"):
            raise ConfigError(
                'training.class_weights has a weight for each class, but data.classes = "found" may leave some out',
                hint='class_weights = "balanced"',
            )
        if data.categories == "found" and self.task.get("shares"):
            raise ConfigError(
                'task.shares has a share for each value, but data.categories = "found" may leave some out',
                hint='leave task.shares out: data.scale = "all" computes them',
            )

    @classmethod
    def from_dict(cls, values: Mapping[str, Any]) -> RunConfig:
        """Validate a run file's tables and build the configuration.

        Unset keys get their defaults, some of which depend on other keys. The result of ``to_dict`` stays as it is.
        The tables of a simulation, such as ``[population]``, are ignored with a logged note.

        Raises:
            ConfigError: On an unknown key, a wrong type, or a value out of its range.
        """
        return cls.from_tables(values, is_stored=written.is_stored(values))

    @classmethod
    def from_tables(cls, values: Mapping[str, Any], *, is_stored: bool) -> RunConfig:
        """``from_dict``, for a caller that knows whether the tables still need their defaults."""
        if not is_stored:
            raw_tables.check_secagg(values)
        note, values = raw_tables.ignored_note(values), raw_tables.respelled(RunConfig, raw_tables.deployed(values))
        values = raw_tables.with_secagg_table(values)
        training = values.get("training")
        if isinstance(training, Mapping) and "personalisation" in training:
            raise ConfigError("training.personalisation is not a run file key", hint="use the table [personalisation]")
        with key_matching.suggesting(lambda: raw_tables.suggested_keys(RunConfig, values), values):
            tables = _without_disabled(values)
            config = load(cls, tables if is_stored else defaults.expanded(tables, functools.partial(load, cls)))
        object.__setattr__(config, "_written", None if is_stored else written.keys_in(values))
        if config.analysis:
            analysis_rules.check_written(values)
        if note:
            logging.getLogger(__name__).warning("note: %s", note)  # Python shows no lower level by default
        return config

    @classmethod
    def from_file(cls, path: str | Path, *, overrides: Mapping[str, Any] | None = None) -> RunConfig:
        """Load a run file. ``overrides`` replaces dotted keys, as ``--set`` does: ``{"run.rounds": 5}``.

        Raises:
            ConfigError: If the file is missing, is not valid TOML, or fails the checks of ``from_dict``.
        """
        return cls.from_dict(raw_tables.overridden(RunConfig, raw_tables.read(Path(path)), overrides or {}))

    def as_new_run(self, overrides: Mapping[str, Any] | None = None) -> RunConfig:
        """Return the configuration with dotted keys replaced, and with the defaults of a run file.

        The constructor and a stored run do not give those defaults.
        """
        tables = self.to_dict()
        tables = defaults.without_keys(tables, defaults.unset_keys(tables, written.written_of(self)))
        tables = raw_tables.plain(raw_tables.overridden(RunConfig, tables, overrides or {}))
        config = self.from_tables(tables, is_stored=False)
        object.__setattr__(config, "_written", None)  # the tables had every key
        return config

    def to_dict(self) -> dict[str, Any]:
        """Convert to plain data; the inverse of ``from_dict``."""
        tables = to_dict(self)
        tables["training"].pop("personalisation", None)  # the sites' copy of its own table
        tables.get("code", {}).pop("command", None)  # the manifest's copy of [task]
        if not marked_defaults.is_written(self.round.deadline_max_s):
            tables["round"] |= marked_defaults.UNWRITTEN_DEADLINE
        return tables


def _without_disabled(tables: Mapping[str, Any]) -> Mapping[str, Any]:
    """Remove a ``[personalisation]`` whose method is ``none``, which sites do not know, after checking its keys."""
    table = tables.get("personalisation")
    if not (isinstance(table, Mapping) and table.get("method") == "none"):
        return tables
    for key, value in table.items():
        method = METHODS_BY_KEY.get(key, ("ditto",))[0]
        load(PersonalisationConfig, {key: value, "method": method}, table="personalisation")
    return {name: value for name, value in tables.items() if name != "personalisation"}


def options(table: Mapping[str, Any]) -> dict[str, Any]:
    """Return the keys of ``[task]`` or ``[strategy]`` other than its name."""
    return {key: value for key, value in table.items() if key != "name"}
