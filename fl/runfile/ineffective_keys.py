"""Finds the keys of a run file that have no effect in their context.

Every key is either in a rule of ``RULES`` or in ``ALWAYS``, and a test fails for a new key that is in neither.
``simulations.effects`` adds the tables of a scenario. A key is checked if the file has it or, in a stored
configuration that has all keys, if it differs from its default.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

from fl.config import DOCUMENTED_KEYS
from fl.config.fields import default_of, field_values
from fl.config.task_specs import analysis_spec, spec_of
from fl.errors import ConfigError
from fl.metrics import CLIPPED_LOSS, direction_hint, direction_of, pooled
from fl.privacy.overlap import epsilon_if_shared
from fl.runfile import RunConfig, defaults
from fl.tasks.interface import opt_in
from fl.tasks.user_code.outline import FINAL_TEST, Outline

NO_EFFECT = " has no effect: "
"""Separates a warning's key from its cause."""


@dataclasses.dataclass(frozen=True, slots=True)
class Context:
    """What decides whether a key has an effect. Indexing gives a dotted key's value, or ``None``."""

    tables: Mapping[str, Any]
    task: Outline = dataclasses.field(default_factory=Outline)

    def __getitem__(self, key: str) -> Any:
        table, _, name = key.partition(".")
        section = self.tables.get(table)
        if not name:
            return section
        return section.get(name) if isinstance(section, Mapping) else getattr(section, name, None)

    @property
    def is_built_in(self) -> bool:
        """Whether the task is built in, so that the meaning of its options is known."""
        return ":" not in self["task.name"]

    def has_option(self, key: str) -> bool:
        """Whether the task is a built-in one with this model option."""
        return key in spec_of(self["task"]).model_options

    @property
    def takes_one_step(self) -> bool:
        """Whether a round is one private full-batch step, and no fine-tuning follows."""
        return self["privacy.protects"] in ("record", "patient") and not self["personalisation"]

    @property
    def evaluates_at_sites(self) -> bool:
        """Whether the sites evaluate any round's model."""
        if self["holdout.is_empty"]:
            return False
        return bool(self["privacy.protects"] != "site" if self["privacy"] else self["evaluation.sites_every"])


@dataclasses.dataclass(frozen=True, slots=True)
class Rule:
    """A context in which some keys, separated by spaces, have no effect."""

    keys: str
    applies: Callable[[Context], object]
    cause: str
    fix: str = "leave it out"


def _unread(method: str, keys: str, *readers: str, table: str = "training") -> Iterator[Rule]:
    """Yield the rules for keys of ``[training]`` that a task must read itself once it overrides a method."""
    for key in keys.split():

        def applies(c: Context, key: str = key) -> bool:
            # A task that calls the inherited method, or passes the whole table on, may use any key.
            may_read = c.task.attributes & {key, method, *readers, "asdict", "to_dict"}
            is_called = table == "baseline" or c["privacy.protects"] in (None, "site")
            return method in c.task.members and not may_read and is_called

        yield Rule(f"{table}.{key}", applies, f"the task has its own {method} method", "read the key there")


def _unread_by_script(keys: str, name: str | None = None, *, table: str = "training") -> Iterator[Rule]:
    """Yield the rules for keys of ``[training]`` that reach a script as the setting ``name``; by default their own."""
    for key in keys.split():

        def applies(c: Context, setting: str = name or key) -> bool:
            return c.task.script_settings is not None and c.task.script_settings.isdisjoint((setting, "*"))

        fix = f'read it there with setting("{name or key}"), or pass it in task.arguments'
        yield Rule(f"{table}.{key}", applies, "the script does not read it", fix)


def _sets_own_rate(context: Context) -> bool:
    rules = (*_unread("optimiser", "learning_rate"), *_unread("fit", "learning_rate", "optimiser"))
    return any(rule.applies(context) for rule in rules)


def _is_everyone(cohort: float) -> bool:
    return isinstance(cohort, float) and cohort == 1


RULES = (
    Rule("simulation", lambda c: True, "only a scenario describes simulated sites", "use fl sim run"),
    Rule(
        "personalisation.local_layers personalisation.ditto_lambda personalisation.epochs "
        "personalisation.learning_rate",
        lambda c: not c["personalisation"],
        'personalisation.method is "none"',
    ),
    Rule(
        "run.keep_loaded",
        lambda c: c["privacy"] and not c.is_built_in,
        "with [privacy], custom code gets a new process for each request",
    ),
    Rule(
        "run.trial",
        lambda c: c["privacy"] or c.is_built_in,
        "only custom code without [privacy] has a trial",
    ),
    *_unread_by_script("batch_size learning_rate weight_decay", table="baseline"),
    *_unread("optimiser", "learning_rate weight_decay", table="baseline"),
    *_unread("fit", "learning_rate weight_decay", "optimiser", table="baseline"),
    *_unread("fit", "epochs", table="baseline"),
    # [training]
    *_unread_by_script("batch_size learning_rate momentum weight_decay optimiser device precision"),
    *_unread_by_script("max_batches max_gradient_norm"),
    *_unread_by_script("schedule warmup_rounds final_learning_rate decay_factor decay_rounds", "learning_rate"),
    Rule(
        "training.momentum training.batch_size",
        lambda c: c.takes_one_step,
        "with [privacy], a round is one step on all records",
    ),
    Rule(
        "training.precision",
        lambda c: c.takes_one_step and c["training.precision"] == "bfloat16" and not c["evaluation.centre_every"],
        "with [privacy], gradients are float32",
    ),
    Rule(
        "training.momentum",
        lambda c: c["training.optimiser"] != "sgd" and "momentum" not in c.task.attributes,
        "only the optimiser sgd uses it",
    ),
    *_unread("optimiser", "optimiser learning_rate momentum weight_decay"),
    *_unread("fit", "optimiser learning_rate momentum weight_decay", "optimiser"),
    Rule(
        "training.schedule training.warmup_rounds",
        lambda c: _sets_own_rate(c) and not c.task.is_inline,  # the sites report that case
        "the task's own optimiser or fit method does not read the round's rate",
        "read training.learning_rate there",
    ),
    *_unread("fit", "epochs max_batches max_gradient_norm class_weights proximal_mu"),
    Rule(
        "training.cpu_threads",
        lambda c: c["training.device"] not in ("auto", "cpu") and not c["engine"],
        "training.device is not the CPU",
    ),
    Rule(
        "training.proximal_mu",
        lambda c: c["strategy.name"] == "fedprox" or c["round.work"] == "equal_time",
        'the strategy fedprox and round.work = "equal_time" replace it',
        "set strategy.proximal_mu of fedprox",
    ),
    Rule(
        "training.schedule training.final_learning_rate training.decay_factor training.decay_rounds",
        lambda c: c["run.rounds"] - (c["training.warmup_rounds"] or 0) <= (c["training.decay_rounds"] or 1),
        "the run ends before the learning rate first decays",
        "raise run.rounds",
    ),
    # [round]
    Rule(
        "round.deadline_max_s",  # it also limits the wait for the replies to a query
        lambda c: c["round.deadline_s"] != "auto" and not (c["analysis"] or c["secagg"] or c["data"]),
        "round.deadline_s is fixed",
    ),
    Rule(
        "round.deadline_min_s round.deadline_factor",
        lambda c: c["round.deadline_s"] != "auto",
        "round.deadline_s is fixed",
    ),
    Rule(
        "round.over_selection",
        lambda c: _is_everyone(c["round.cohort"]),
        "all sites are selected anyway",
        "lower round.cohort",
    ),
    Rule(
        "round.linger_s",
        lambda c: _is_everyone(c["round.quorum"]),
        "the quorum is the whole cohort",
        "lower round.quorum",
    ),
    # [evaluation]
    Rule(
        "evaluation.sites_every",
        lambda c: c["privacy.protects"] in ("record", "patient") and c["evaluation.sites_every"] != 1,
        "with [privacy], every update carries the metrics of privacy.metric_limits",
    ),
    Rule(
        "evaluation.sites_every",
        lambda c: c["evaluation.sites_every"] and not c.evaluates_at_sites,
        'sites do not evaluate without a test set, or with privacy.protects = "site"',
    ),
    Rule("evaluation.cohort", lambda c: not c.evaluates_at_sites, "the sites do not evaluate"),
    Rule(
        "evaluation.cohort",
        lambda c: c["privacy"],
        "with [privacy], the sites that train also evaluate",
        "set round.cohort",
    ),
    Rule(
        "evaluation.best_by evaluation.metrics journal.keep_best",
        lambda c: not (c.evaluates_at_sites or c["evaluation.centre_every"] or c["analysis"]),
        "no round is evaluated",
        "set evaluation.sites_every or evaluation.centre_every",
    ),
    Rule(
        "evaluation.metrics",
        lambda c: c["analysis"] and c["holdout.is_empty"],
        "the analysis has no test set",
        "set holdout.fraction",
    ),
    Rule(
        "evaluation.patience",
        lambda c: c["evaluation.patience"] + 1 >= c["run.rounds"],
        "the run ends before that many evaluations can follow its first",
        "raise run.rounds",
    ),
    Rule("evaluation.assume_pretrained", lambda c: not c["run.initial_model"], "run.initial_model is not set"),
    # [secagg] and [privacy]
    Rule(
        "secagg.clip secagg.weight_cap secagg.count_rows secagg.metrics",
        lambda c: c["privacy"],
        "a private sum has its own bounds, weights and metrics",
    ),
    Rule(
        "secagg.weight_cap",
        lambda c: c["strategy.name"] == "scaffold" and c["secagg.weight_cap"],
        "the strategy scaffold gives all sites the same weight",
    ),
    Rule("privacy.max_dropouts", lambda c: not c["secagg"], "it applies to the masked sums of [secagg]"),
    Rule(
        "privacy.spare_rounds",
        lambda c: c["analysis"] and not c["secagg"],
        "an analysis repeats only a masked sum",
    ),
    Rule(
        "privacy.metric_limits",
        # Only a stored run has ``loss``, and its author need not have written it.
        lambda c: c["privacy.protects"] == "site" and (limits := c["privacy.metric_limits"]) and "loss" not in limits,
        'with privacy.protects = "site", sites report no metrics',
    ),
    Rule(
        "privacy.query_epsilon",
        lambda c: c["privacy.protects"] == "site" or c["privacy.mode"] == "central",
        "site-level and central privacy allow no queries",
    ),
    Rule(
        "privacy.rounds_each",
        lambda c: c["privacy.rounds_each"] > c["run.rounds"],
        "the run has fewer rounds",
    ),
    # [data] and [analysis]
    Rule("data.min_count", lambda c: c["data.categories"] != "found", 'it needs data.categories = "found"'),
    Rule(
        "data.cohort data.training_only data.optional",
        lambda c: not c["data.needs_query"],
        "[data] computes nothing",
        'set data.scale = "all"',
    ),
    Rule(
        "data.categories data.min_count",
        lambda c: c["data.categories"] == "found" and not c["task.categories"],
        "task.categories is empty",
    ),
    Rule("data.classes", lambda c: c["data.classes"] == "found" and not c["task.classes"], "task.classes is empty"),
    Rule(
        "analysis.confidence",
        lambda c: not analysis_spec(c["task.name"]).has_intervals or (c.has_option("ridge") and c["task.ridge"]),
        "boosted trees and penalised estimates have no confidence intervals",
    ),
    # [task]
    Rule("task.width task.normalisation", lambda c: c.has_option("fine_tune") and c["task.base"], "task.base is set"),
    Rule("task.fine_tune", lambda c: c.has_option("fine_tune") and not c["task.base"], "task.base is not set"),
    Rule("task.hidden", lambda c: c.has_option("network") and c["task.network"] == "linear", "the network is linear"),
    Rule(
        "task.centre",
        lambda c: c.is_built_in and not c["evaluation.centre_every"],
        "the centre does not evaluate",
        "set evaluation.centre_every",
    ),
    Rule(
        "task.target_mean task.target_std",
        lambda c: c.has_option("target_std") and c["task.classes"],
        "with task.classes, the task is not a regression",
    ),
    Rule(
        "task.shares",
        lambda c: c.has_option("shares") and c["task.missing"] != "mean",
        "missing values are not imputed",
        'set task.missing = "mean"',
    ),
    Rule(
        "task.split_categories",
        lambda c: c.has_option("split_categories") and (c["task.group"] or c["privacy"]),
        "with task.group or [privacy], a row's values do not decide its set",
    ),
    Rule(
        "task.year_cutoff",
        lambda c: c.is_built_in and not (c["task.dates"] or c["holdout.since"]),
        "no column is read as a date",
        "list it in task.dates",
    ),
    Rule(
        "task.target task.missing_target task.missing_values",
        lambda c: spec_of(c["task"]).outcome == "classes_or_text" and not c["task.classes"],
        "without task.classes, the task is text generation",
        "set task.classes",
    ),
    Rule(
        "task.bins_per_sum",
        lambda c: c.has_option("bins_per_sum") and c["task.bins_per_sum"] > (c["task.bins"] or 256),
        "task.bins is smaller",
    ),
)
"""The first rule that applies to a key gives its warning."""

ALWAYS = {
    "run": "name rounds seed initial_model send_frozen send_base purpose site_state",
    "training": "metrics personalisation own_rate",
    "personalisation": "method",
    "round": "deadline_grows cohort min_online quorum attempts wait_s owner_wait_s outage_wait_s work encoding sites",
    "baseline": "rounds",
    "evaluation": "centre_every directions split intervals final_test threshold_for external_sites group_name",
    "holdout": "fraction column values since file folder validation folds fold",
    "secagg": "profile suite clip_grows only_listed l2_clip max_dropout_fraction",
    "privacy": "epsilon delta protects mode clip sets_may_overlap",
    "journal": "keep_updates keep_models",
    "data": "scale",
    "analysis": "min_cell quorum",
    "code": "files requirements work_directory network",
    "labels": "title analyses columns units levels terms",
    "measure": "question models metrics cohort quorum model_options wait_for_sites counts count_sites selected_sites "
    "on",
    "strategy": "server_learning_rate server_momentum tau second_moment_start beta_1 beta_2 bias_correction "
    "trimmed_fraction control_clip num_malicious_sites num_selected_sites max_iterations smoothing weighted "
    "proximal_mu",
    "task": "network centred classes size channels window ground group frames exclude label_file analyses "
    "file_column label_column columns categories dates yes_no separator decimal header value_map censored totals_row "
    "scale missing base text prompt prompt_template chat max_tokens rank alpha lora_factors target_modules dtype "
    "ridge weights trials firth entry times complete_cases robust stratified family offset exposure site_effects by "
    "step until time event trees depth learning_rate bins contrasts by_site min_leaf l2 growth filter formula strata "
    "ties ph_test truncate encoding tools_column keep_head",
}
"""By table, the keys that are used wherever loading accepts them, although their effect may depend on the data."""


def ineffective(context: Context, written: Mapping[str, Any] | None, rules: Iterable[Rule]) -> list[str]:
    """Return a warning for each key that is set and has no effect.

    Args:
        context: The loaded tables.
        written: The values in the file by dotted key, if they are known.
        rules: The rules to apply.
    """
    found: dict[str, str] = {}
    for rule in rules:
        for key in rule.keys.split():
            table, _, name = key.partition(".")
            scopes = {key: context}
            if isinstance(entries := context[table], tuple):  # an array of tables: each entry is checked on its own
                scopes = {
                    f"{table}.{number}.{name}": Context({**context.tables, table: entry, "entries": entries})
                    for number, entry in enumerate(entries)
                }
            for shown, scope in scopes.items():
                is_off = (written or {}).get(f"{table}.method") == "none"
                is_written = (written or {}).get(shown) and (scope[key] or is_off)  # a program may have unset it
                if (is_written or _is_changed(scope[table], name)) and scope[key] != "auto" and rule.applies(scope):
                    found.setdefault(shown, f"{shown}{NO_EFFECT}{rule.cause}; {rule.fix}")
    return list(found.values())


def _is_changed(section: Any, key: str) -> bool:
    if not dataclasses.is_dataclass(section):
        return bool(section and (not key or section.get(key)))
    field = next(field for field in dataclasses.fields(section) if DOCUMENTED_KEYS.get(field.name, field.name) == key)
    value = getattr(section, field.name)
    default = default_of(field)
    is_count_of_one = isinstance(default, float) and type(value) is int and key == "cohort"
    return is_count_of_one or (value != default and bool(value or default))


def warnings(
    config: RunConfig,
    task: Outline,
    written: Mapping[str, Any] | None = None,
    *,
    tables: Mapping[str, Any] | None = None,
    rules: Iterable[Rule] = RULES,
) -> list[str]:
    """Return all warnings about a run's settings and its task's class. ``tables`` are those that a scenario adds."""
    if config.kind.is_query:
        return []
    loaded = {**field_values(config), **(tables or {})}
    if config.evaluation.metrics == pooled.defaults(config.task):  # the task's default
        loaded["evaluation"] = dataclasses.replace(config.evaluation, metrics=None)
    found = ineffective(Context(loaded, task), written, rules)
    if written:  # the author cannot leave out a default
        selected = defaults.selected(loaded, written)
        found = [warning for warning in found if warning.partition(NO_EFFECT)[0] not in selected]
    found += task.warnings
    if task.script_settings is not None and written is not None:
        found += _about_script_defaults(Context(loaded, task), written)
    if task.sets_may_overlap and config.kind.has_rounds:
        found += _about_overlap(with_resolved_overlap(config, task))
    if config.labels and ":" not in config.task["name"]:
        found += config.labels.warnings(config.task)
    return found


def check_sweep(variants: Sequence[tuple[Mapping[str, Any], Iterable[str]]]) -> None:
    """Refuse a sweep over a key that has no effect in any variant, given each one's swept values and warnings.

    Its runs would differ only by chance, and be ranked by that key.
    """
    for key in variants[0][0]:
        # A key that is off or automatic never has a warning.
        where_set = [own for settings, own in variants if settings[key] and settings[key] != "auto"]
        found = [keys_without_effect(own).get(key, "") for own in where_set]
        if found and all(found):
            cause, _, fix = found[0].partition("; ")
            raise ConfigError(f"the sweep varies {key}, which has no effect: {cause}", hint=fix, key=f"sweep.{key}")


def keys_without_effect(found: Iterable[str]) -> dict[str, str]:
    """Return the keys that a run's warnings name as having no effect, each with the cause and the fix."""
    parts = (warning.partition(NO_EFFECT) for warning in found)
    return {key: cause for key, _, cause in parts if cause}


def check_strategy(config: RunConfig, task: Outline) -> None:
    """Refuse FedProx for a ``fit`` that ignores its term, because the results would be FedAvg's under another name."""
    (rule,) = _unread("fit", "proximal_mu")
    if config.strategy["name"] == "fedprox" and rule.applies(Context(field_values(config), task)):
        raise ConfigError(
            "strategy.name is fedprox, but the task's own fit method does not read training.proximal_mu",
            hint='add the proximal term there, or use "fedavg"',
            key="strategy.name",
        )


def _is_set(context: Context, written: Mapping[str, Any] | None, key: str) -> bool:
    table, _, name = key.partition(".")
    return key in (written or {}) or _is_changed(context[table], name)


def _about_script_defaults(context: Context, written: Mapping[str, Any]) -> list[str]:
    """Warn if a script reads a key that the run file leaves out, because the script's own value does not apply."""
    found = []
    for name in sorted((context.task.script_settings or set()) - {"epochs", "cpu_threads"}):
        key = f"training.{name}"
        if context[key] is not None and not _is_set(context, written, key):
            found.append(f"the script reads {key}, and gets its default, {context[key]}; set it in the run file")
    return found


def with_resolved_overlap(config: RunConfig, task: Outline) -> RunConfig:
    """Replace ``privacy.sets_may_overlap = "auto"``, which otherwise counts as true."""
    if config.privacy is None or config.privacy.sets_may_overlap != "auto":
        return config
    is_needed = task.sets_may_overlap and config.privacy.protects == "record" and not config.analysis
    privacy = dataclasses.replace(config.privacy, sets_may_overlap=is_needed or None)
    return dataclasses.replace(config, privacy=privacy)


def with_task_study(config: RunConfig, task: Outline) -> RunConfig:
    """Add what the task's code shows: that it has a final test, and that its groups need not be patients.

    Raises:
        ConfigError: If the run file asks for a final test, but a task has no test set of its own.
    """
    evaluation = config.evaluation
    if not config.kind.has_rounds:
        return config
    has_test = FINAL_TEST in task.attributes
    is_divided = config.holdout and config.holdout.validation
    if evaluation.final_test and not (has_test or is_divided or task.script_settings is not None):
        raise ConfigError(
            "evaluation.final_test is set, but the task has no test set apart from its evaluation set",
            hint="set holdout.validation = 0.2, or let evaluation_data read site.is_final_test",
            code="conflict",
            key="evaluation.final_test",
        )
    if evaluation.final_test is None and has_test:
        evaluation = dataclasses.replace(evaluation, final_test=True)
    has_table = evaluation.final_test or config._asks_for_intervals or config.baseline
    if has_table and evaluation.group_name is None and "groups" in task.metric_names:
        evaluation = dataclasses.replace(evaluation, group_name="group")
    return config if evaluation is config.evaluation else dataclasses.replace(config, evaluation=evaluation)


def _about_overlap(config: RunConfig) -> list[str]:
    """State the ε of a record that is in both sets, unless the run plans for it."""
    privacy = config.privacy
    if privacy is None or privacy.protects != "record" or privacy.sets_may_overlap:
        return []
    turns = privacy.terms(config.run.rounds).turns or 1
    epsilon = epsilon_if_shared(privacy.epsilon, privacy.delta, turns)
    return [
        f"ε ≤ {privacy.epsilon:g} assumes that the task's training and evaluation sets are disjoint, which sites "
        f"cannot check; if they overlap, ε ≤ {epsilon:g}; set privacy.sets_may_overlap = true to plan for that"
    ]


def check_methods(config: RunConfig, task: Outline) -> None:
    """Refuse settings that a task's ``evaluate`` or ``site_weight`` cannot follow, with a ``TaskError``."""
    if config.privacy:
        opt_in.check_private(task.opted_in)
    if config.round.work == "equal_time" and not config.secagg:
        opt_in.check_equal_time(task.opted_in)


def evaluates_at_centre(config: RunConfig) -> bool:
    """Return whether the centre evaluates the run's models, the only use that it makes of an uploaded task's code."""
    return bool(config.evaluation.centre_every) and config.kind.has_rounds


def with_task_directions(config: RunConfig, task: Outline) -> RunConfig:
    """Add the task's directions to the run file's, so that readers of the journal do not need the task.

    Raises:
        ConfigError: If ``evaluation.best_by`` names a metric whose direction is neither built in nor declared, or
            the loss although the sites clip it.
    """
    if config.analysis:
        return config
    best_by = config.evaluation.best_by
    directions = {**task.directions, **(config.evaluation.directions or {})}
    if best_by and config.kind.has_rounds and not direction_of(best_by, directions):
        raise ConfigError(
            f"evaluation.best_by is {best_by!r}, but it is not known whether lower or higher values are better",
            hint=direction_hint(best_by),
            code="unknown_direction",
            key="evaluation.best_by",
        )
    has_test_set = not (config.holdout and config.holdout.is_empty)
    is_clipped = config.privacy and config.privacy.reports_clipped_loss and has_test_set
    if best_by == "loss" and config.kind.has_rounds and is_clipped:
        raise ConfigError(
            f"evaluation.best_by is 'loss', but with [privacy] the sites report {CLIPPED_LOSS}",
            hint=f'set it to "{CLIPPED_LOSS}", or leave it out',
            code="conflict",
            key="evaluation.best_by",
        )
    if not task.directions:
        return config
    return dataclasses.replace(config, evaluation=dataclasses.replace(config.evaluation, directions=directions))
