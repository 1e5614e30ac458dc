"""The defaults that depend on the rest of a run file. They become ordinary keys when the file is loaded.

A written key always wins, and a stored configuration gets none of them. A key is selected only where it is valid and
has an effect. The defaults of a private run are in ``privacy_defaults``, because a file is not valid without them.
"""

from __future__ import annotations

import copy
import json
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any

from fl.config.fields import field_values
from fl.config.overrides import flattened
from fl.config.run_kinds import kind_of
from fl.config.task_specs import spec_of
from fl.errors import ConfigError
from fl.privacy.section import PrivacySection
from fl.projects.script import is_script
from fl.runfile import privacy_defaults
from fl.runfile.sections import RoundConfig, SecAggSection
from fl.runfile.timeouts import TRAINING_WINDOW_WAIT_S
from fl.runfile.written import Written, dotted_keys
from fl.tasks.interface.training import TrainingConfig

ADAM_LEARNING_RATE = 0.001
"""The default of ``torch.optim.Adam`` and ``AdamW`` in PyTorch 2.13."""

KEYS = (
    *privacy_defaults.KEYS,
    "code",
    "data",
    "data.optional",
    "data.scale",
    "data.training_only",
    "engine.isolate_sites",
    "evaluation.assume_pretrained",
    "journal.keep_best",
    "privacy.sets_may_overlap",
    "round.owner_wait_s",
    "run.keep_loaded",
    "secagg",
    "secagg.count_rows",
    "secagg.metrics",
    "secagg.only_listed",
    "secagg.weight_cap",
    "task.keep_head",
    "task.truncate",
    "training.own_rate",
)
"""The tables and keys whose absence matters. A table precedes its keys."""

QUERIES = {
    "data.scale": "a data check, and each column's count, sum and sum of squares over the training rows",
    "secagg.count_rows": "a masked sum of the numbers of training examples, each rounded up to a power of two",
}
"""By selected key, what the sites are asked before round 1."""

Sections = Mapping[str, Any]
"""The fields of a ``RunConfig``, by name."""

_Settings = Iterator[tuple[str, Any]]


def without_version(tables: Mapping[str, Any]) -> dict[str, Any]:
    """Return a run file's tables without ``version = 2``, which has no effect.

    Raises:
        ConfigError: For any other version.
    """
    version = tables.get("version", 2)
    if type(version) is not int or version != 2:
        raise ConfigError(
            f"version is {version!r}, but there is only one set of defaults",
            hint="leave it out; fl run check prints the defaults of the file, and a key that you write replaces one",
            code="invalid_value",
            key="version",
        )
    return {name: table for name, table in tables.items() if name != "version"}


def expanded(tables: Mapping[str, Any], load: Callable[[Mapping[str, Any]], Any]) -> dict[str, Any]:
    """Return a run file's tables with these defaults.

    Args:
        tables: The tables in British spelling; not modified.
        load: Builds a ``RunConfig`` from tables as they are.

    Raises:
        ConfigError: If the file is invalid.
    """
    resolved = dict(privacy_defaults.resolve(without_version(tables)))
    if isinstance(resolved.get("strategy"), Mapping):
        resolved["strategy"] = {"name": "fedavg", **resolved["strategy"]}
    privacy = resolved.get("privacy")
    if isinstance(privacy, Mapping) and isinstance(limits := privacy.get("metric_limits"), Mapping):
        resolved["privacy"] = {**privacy, "metric_limits": privacy_defaults.renamed_limits(limits)}
    config = field_values(load(resolved))
    present = {key for name, table in resolved.items() for key, _ in dotted_keys(name, table)}
    if privacy_defaults.takes_single_steps(config):
        privacy_defaults.check_complete(config["strategy"]["name"], present)
    for key, value in selected(config, present).items():
        name, _, option = key.partition(".")
        table = resolved.get(name, {})
        if isinstance(table, Mapping):  # a section's dataclass has a value for every key
            resolved[name] = {**table, option: value} if option else value
    return resolved


def selected(config: Sections, written: Collection[str]) -> dict[str, Any]:
    """Return the defaults of a file with these dotted keys. ``config`` may already have them."""
    settings = dict(_for_any_run(config))
    if kind_of(config).has_rounds:
        settings.update(_for_training(config, written))
        settings.update(_for_tables(config, written))
        settings.update(_for_text(config))
    return {key: value for key, value in settings.items() if key not in written}


def engine_defaults(task: Mapping[str, Any]) -> dict[str, Any]:
    """Return the defaults of a simulation's ``[engine]``. A centre never gets them."""
    return {"isolate_sites": True} if ":" in task["name"] else {}


def unset_keys(tables: Mapping[str, Any], written: Written) -> list[str]:
    """Return those of ``KEYS`` that a configuration's author has left out, given the result of its ``to_dict``.

    Without ``written``, as after the constructor, a rate, a cap or a list is unset if it has the default of its class.
    """
    if written is not None:
        keys = [*KEYS, *privacy_defaults.STRATEGY_KEYS] if "strategy" in written else KEYS
        return [key for key in keys if key not in written]
    values = flattened(tables)
    unset = [key for key in KEYS if key not in values and key not in tables]
    if values.get("secagg.weight_cap") == SecAggSection().weight_cap:
        unset.append("secagg.weight_cap")
    if values.get("secagg.metrics") in (SecAggSection().metrics, list(SecAggSection().metrics)):
        unset.append("secagg.metrics")
    if values["training.learning_rate"] != TrainingConfig().learning_rate:
        return unset
    unset.append("training.learning_rate")
    if tables["strategy"] == {"name": "fedavg"}:
        unset.append("strategy")
    if values.get("privacy.clip") == PrivacySection(epsilon=1).clip:
        unset.append("privacy.clip")
    return unset


def without_keys(tables: Mapping[str, Any], keys: Iterable[str]) -> dict[str, Any]:
    """Return a copy of tables without some tables and dotted keys."""
    copied = copy.deepcopy(dict(tables))
    for key in keys:
        table, _, name = key.rpartition(".")
        if isinstance(parent := copied.get(table) if table else copied, dict):
            parent.pop(name, None)
    return copied


def _for_any_run(config: Sections) -> _Settings:
    if config["secagg"]:  # from [privacy], or from fl.runfile.masking
        yield "secagg", {}
    if ":" in config["task"]["name"]:
        if not is_script(config["task"]["name"]):  # which always has the table
            yield "code", {}
        if not config["privacy"]:
            yield "run.keep_loaded", True
        elif config["privacy"].protects == "record":
            yield "privacy.sets_may_overlap", "auto"
    if config["round"].wait_s != RoundConfig().wait_s:
        yield "round.owner_wait_s", TRAINING_WINDOW_WAIT_S


def _for_training(config: Sections, written: Collection[str]) -> _Settings:
    if config["training"].optimiser in ("adam", "adamw"):
        yield "training.learning_rate", ADAM_LEARNING_RATE
    elif _may_have_optimiser_class(config) and "training.learning_rate" not in written:
        yield "training.own_rate", True
    has_own_weights = config["privacy"] or config["strategy"]["name"] == "scaffold" or "secagg.weight_cap" in written
    if config["secagg"] and not has_own_weights:
        yield "secagg.count_rows", True
    if config["secagg"] and "secagg.metrics" in written and config["secagg"].metrics == SecAggSection().metrics:
        yield "secagg.only_listed", True
    has_test_set = not (config["holdout"] and config["holdout"].is_empty)
    is_evaluated = config["evaluation"].centre_every or (config["evaluation"].sites_every and has_test_set)
    if is_evaluated and not config["privacy"]:  # the choice depends on later rounds, which that model's ε omits
        yield "journal.keep_best", True
    if config["run"].initial_model and config["evaluation"].split != "position":
        yield "evaluation.assume_pretrained", True


def _may_have_optimiser_class(config: Sections) -> bool:
    name = config["task"]["name"]
    uses_optimiser = not config["privacy"] or config["privacy"].protects == "site"
    return ":" in name and not is_script(name) and uses_optimiser


def _for_tables(config: Sections, written: Collection[str]) -> _Settings:
    if config["privacy"] or not spec_of(config["task"]).standardises:
        return
    if "data.scale" in written:
        if config["data"] and config["data"].scale == "all":
            yield "data.training_only", True
    elif _lacks_statistics(config["task"]):
        yield "data.scale", "all"
        yield "data.training_only", True
        # A run that asks for the categories or classes that occur cannot do without the query.
        if not (config["data"] and "found" in (config["data"].categories, config["data"].classes)):
            yield "data.optional", True


def _lacks_statistics(task: Mapping[str, Any]) -> bool:
    """Whether ``[task]`` leaves out a statistic that ``data.scale`` computes. Its options are not yet validated."""

    def names_in(option: str) -> set[str]:
        value = task.get(option)
        return set(map(str, value)) if isinstance(value, Collection) else set()

    indicators = names_in("categories") | names_in("yes_no")
    lacks_scale = bool(names_in("columns") - indicators - names_in("scale"))
    lacks_shares = task.get("missing") == "mean" and bool(indicators - names_in("shares"))
    lacks_target_scale = not task.get("classes") and not task.keys() & {"target_mean", "target_std"}
    return lacks_scale or lacks_shares or lacks_target_scale


def _for_text(config: Sections) -> _Settings:
    task = config["task"]
    if spec_of(task).outcome != "classes_or_text":
        return
    if task.get("classes"):
        if config["run"].send_base:  # otherwise the head's weights are the site's, and would leave it
            yield "task.keep_head", True
    elif task.get("prompt") or task.get("chat"):
        yield "task.truncate", "middle"


def notes(config: Sections, written: Written) -> list[str]:
    """Describe the defaults that a file gets, with each added query."""
    if written is None or not (settings := selected(config, written)):
        return []
    listed = ", ".join(f"{key} = {json.dumps(value)}" if "." in key else f"[{key}]" for key, value in settings.items())
    queries = [f"{key} adds a query before round 1: {QUERIES[key]}" for key in settings if key in QUERIES]
    return [f"this file has the defaults {listed}", *queries]
