"""Generates the reference tables from the code: configuration keys, commands, errors and events.

Run ``python docs/make_reference.py`` to update the pages; a test fails if one is outdated. Each generated part is
between the markers ``<!-- begin NAME -->`` and ``<!-- end NAME -->``; everything around them is written by hand.
"""

from __future__ import annotations

import ast
import dataclasses
import inspect
import json
import re
import sys
import textwrap
import types
import typing
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import click

from edge.fleet.bundle_file import BundleSource, Download
from edge.fleet.config import Fleet
from edge.fleet.config.site_config import Site
from edge.owner.datasets import Dataset
from edge.runner.executors.pods.config import PodConfig
from edge.site_file import SiteFile
from fl import console, errors
from fl.causes import Cause
from fl.commands import tree
from fl.config import DOCUMENTED_KEYS, field_docs, names, toml
from fl.config.bounds import field_ranges
from fl.config.fields import default_of, is_required
from fl.errors import FLError
from fl.journal.events import KINDS
from fl.notify.site_settings import NotifySettings
from fl.policy.loader import Policy
from fl.projects.script import Command
from fl.report.prices import Prices
from fl.runfile import RunConfig
from fl.runfile.marked_defaults import Default
from fl.runfile.sweep import Sweep
from fl.strategies.registry import STRATEGIES
from fl.tasks import registry
from fl.tasks.builtin.tabular_data import TableOptions
from server.settings.access import AccessConfig, OidcConfig
from server.settings.gateway import GatewayConfig
from server.settings.notify import EmailConfig, NotifyConfig, WebhookConfig
from server.settings.pipeline import PipelineConfig, ReleaseConfig
from server.settings.projects import ProjectConfig
from server.settings.server import ServerConfig
from simulations.scenario import Scenario, shipped
from simulations.world.devices import AVAILABILITY, DEVICES, LINKS

REFERENCE = Path(__file__).parent / "reference"

FIELDS: Mapping[str, str] = {
    "agreed": "with `[data]`: the `[task]` keys that apply at all sites, as stored in each model's header",
    "at": "`sites` or `centre`",
    "attempt": "the attempt at the round, from 1",
    "base": "SHA-256 of the frozen tensors, which stay at the sites",
    "base_bytes": "size of the frozen tensors",
    "because": "why the round closed",
    "cause": "in `run_suspended` and `run_waiting`, what the run waits for; otherwise the typed cause of the "
    "reason, such as `disk_full` or `deadline`, or null",
    "causes": "the typed causes of those `reasons` that have one",
    "studies": "the ID of the study that waits at each pending site",
    "study": "the ID of the study that awaits the site owner's approval",
    "clipped": "number of update elements that were clipped at `secagg.clip`",
    "evaluation_rows": "examples on which the survivors have evaluated the previous round's model",
    "failed_evaluations": "number of survivors whose task failed in that evaluation",
    "count": "the metrics that three but not all survivors contribute to, with each site's encrypted token",
    "is_idle": "whether the training has changed nothing at any survivor",
    "thin": "in a thin run: the round's ring, and the total weight and the ranges for the next round",
    "next_clips": "the ranges that the next round proposes instead of `secagg.clip`, by tensor or strategy variable",
    "code": "machine-readable failure code; see below",
    "cohort": "the sampled sites, sorted",
    "config_digest": "SHA-256 of `config.json`",
    "counts": "examples of each class, in the order of the model's outputs; 0 for a script",
    "deadline_s": "deadline of the attempt; an automatic one is extended for sites that are working or busy",
    "digest": "the file's SHA-256; an update or a sum may have a BLAKE3 (`blake3:…`) or a CRC-32 (`crc32:…`)",
    "dropped": "sites that dropped out before the sum was complete",
    "each_s": "with `round.work`: seconds from the request to each site's masked update",
    "effort": "with `round.work` and `[secagg]`: each site's work as a multiple of `training.epochs`",
    "epsilon": "upper bound on the run's privacy loss so far",
    "fedfleet": "version that wrote it",
    "fingerprint": "of the site's data, if its [split](../how-to/evaluate-training.md) is not stable",
    "fold_s": "aggregation time in seconds",
    "format": "version of the journal's format",
    "host": "host name",
    "landed": "number of updates received",
    "last_round": "the last round that is kept, or whose site state may be reset",
    "late_from": "with `round.count_late`, or for a Flower app: the round for which a late update was made",
    "line": "line number",
    "local_tensors": "number of tensors that stay at the sites; with any, evaluations are of the personalised models",
    "guarantee": "the privacy that the initial model has from its ancestors; absent if it has none",
    "weight_cap": "the cap that `secagg.count_rows` chose; absent if `secagg.weight_cap` applies",
    "message_type": "Flower's type of the message",
    "metric": "the metric whose lack of improvement stopped the run",
    "auroc": "the AUROC, corrected for merged score bins",
    "findings": "by site, the [trial's](trial.md) finding",
    "is_passed": "whether the run may begin",
    "operating_point": "the `threshold` on the score, its `probability`, and the `metric` with its `target` and the "
    "`achieved` value",
    "result": "the `rows`, `intervals` and `confusion_matrix` of an external site",
    "patience": "`evaluation.patience`",
    "evidence": "`round`, `sites`, `intervals`, `roc_curve`, `calibration_curve`, `curve_rows` and `baseline`; where "
    "they apply also `is_test`, `chosen_by`, `operating_point` and `confusion_matrix`; an "
    "estimate has `value`, `lower`, `upper`, `standard_error`, `p_value`, and a `cause` if it has no interval",
    "method": "`personalisation.method`, or `local` for a task's own local tensors",
    "metrics": "means over the examples, by name",
    "missing": "sites of the cohort without an update",
    "model_digest": "SHA-256 of the model that is sent, or of the new model",
    "needed": "how many of the sites must be available to end the wait",
    "not_evaluated": "the sites whose personalised models are not in the metrics",
    "num_examples": "number of examples, as reported by the sites",
    "num_parameters": "number of parameters of a Flower app's final model",
    "online": "number of available sites",
    "open_until_s": "with `round.open_for_s`: Unix time until which sites are asked",
    "opens_s": "by site, when its training window opens; Unix time",
    "origin": "where a Flower app left its final model",
    "overlap_s": "for how long the sites' training windows must overlap",
    "parameters": "number of model parameters",
    "phase": "`initialise`, `train`, `evaluate`, `secagg` or `measure`; for a Flower app also `query` and `other`",
    "pid": "process ID",
    "query_digest": "SHA-256 of the encoded query",
    "question": "`readiness`, `statistics`, `evaluation`, `vote`, or `moments` for `[data]`",
    "quorum": "minimum number of updates",
    "reason": "human-readable message",
    "reasons": "the sites that can end the wait, each with its refusal, if any",
    "receipt_digest": "SHA-256 of the round's receipt",
    "received_bytes": "size of a Flower app's reply",
    "repeats": "number of earlier suspensions since the run last made progress",
    "report": "resource use of training: device, precision, samples per second, peak memory, time, CPU time, energy",
    "resume_by_s": "when the run is resumed at the latest; Unix time, or 0 for no limit",
    "rho": "zCDP cost of one reply; see [notation](notation.md)",
    "round": "number of the round, from 1; 0 for the initial model",
    "round_offset": "added to the round numbers of secure aggregation from here on",
    "rounds": "number of planned rounds",
    "run": "name of the run",
    "seed": "seed of the run or round",
    "sent_bytes": "mean size of a Flower app's messages",
    "since_s": "when the run began to wait for this cause; Unix time",
    "site": "the site's ID",
    "site_metrics": "the metrics of each site's personalised model; empty with `[secagg]`",
    "sites": "number of sites that replied, 1 for the centre; in `model_initialised`, "
    "`stage_closed`, `cohort_extended`, `baseline_answered` and `continued_without`, their IDs",
    "size_bytes": "size of the update, or of the truncated data",
    "source": "a path, the site that sent it, or the tensors that are a mean over sites",
    "split": "the train/evaluation split method; absent for `position`",
    "stage": "stage of secure aggregation",
    "start_timeout_s": "when the wait for approvals before the first round ends; Unix time, or 0",
    "state_digests": "SHA-256 of each vector of the strategy's state, by name",
    "status": "`completed`, `failed` or `stopped`",
    "step": "position of a sum in its workflow, from 1; in `baseline_answered`, `round N` or `comparison`",
    "sums": "the sums behind the metrics of `[evaluation]`, by name; only if the run file requests such metrics",
    "survivors": "sites whose updates are aggregated, or that have a personalised model, sorted",
    "transfer_s": "the part of `waited_s` in which the site downloaded the model; for a stage, with the upload",
    "timeout_s": "when `round.owner_wait_s` is used up; Unix time, or 0 if the wait does not count",
    "tables": "the confusion matrix and the calibration curve, if `evaluation.metrics` asks for them; "
    "`left_out` has the number of sites that each metric omits",
    "undefined": "the cause of each metric that the evaluation set cannot define",
    "until_s": "Unix time at which the site's policy allows work again",
    "values": "the numbers and texts in a Flower strategy's state, by name",
    "user": "who made the choice",
    "waited_s": "seconds from the request to the reply",
    "warnings": "about the data or the run; they contain no value of a record",
    "with_evaluation": "whether the evaluation of `last_round` at the sites is repeated too",
    "without": "the sites that have no personalised model, with the reasons",
    "work": "with `round.work`: epochs and batches per epoch, by site; other sites follow the run file",
    "workflow": "`measure`; with `[secagg]`, `evaluation` for the last model and `personalised` for the sites' own",
    "wanted": "number of replies that closes the round",
}
"""The description of each event field. Generation fails for a field that is missing here."""

SECONDS: Mapping[str, int] = {
    "first-steps": 2,
    "flaky-links": 1,
    "hospital-hours": 3,
    "hostile-sites": 4,
    "night-shift": 4,
    "one-label-each": 2,
    "private-hospitals": 3,
    "secure-cohort": 5,
    "skewed-labels": 4,
    "slow-hospitals": 2,
    "thousand-sites": 12,
    "unequal-sizes": 2,
}
"""The measured run time of each built-in scenario. Generation fails for a scenario that is missing here."""

WORDS: Mapping[Any, str] = {
    int: "integer",
    float: "number",
    str: "string",
    bool: "true or false",
    Path: "path",
    types.NoneType: "",
    Any: "anything",
}


def stale() -> list[Path]:
    """Return the pages that are outdated."""
    return [path for path, text in _pages() if path.read_text(encoding="utf-8") != text]


def main() -> None:
    """Update all pages."""
    for path, text in list(_pages()):
        if path.read_text(encoding="utf-8") != text:
            path.write_text(text, encoding="utf-8")
            console.say(f"wrote {path}")


def _pages() -> Iterator[tuple[Path, str]]:
    parts: dict[str, dict[str, Callable[[], str]]] = {
        "run-file.md": {"tables": _run_file, "tasks": _tasks, "strategies": _strategies},
        "scenarios.md": {"shipped": _shipped, "tables": _scenario, "presets": _presets},
        "commands.md": {"commands": _commands},
        "fleet-file.md": {"keys": _fleet_file, "site": _fleet_site, "bundle": _bundle_file},
        "exit-status.md": {"errors": _errors},
        "scripts.md": {"keys": lambda: _keys(Command)},
        "gateway.md": {"gateway": lambda: _keys(GatewayConfig)},
        "site.md": {
            "site": lambda: f"{_keys(SiteFile)}\n\n{_sections(SiteFile, ['serving', 'console'])}",
            "notify": lambda: _keys(NotifySettings),
            "policy": _policy,
            "datasets": _datasets,
        },
        "pipeline-file.md": {"keys": lambda: _keys(PipelineConfig), "release": lambda: _keys(ReleaseConfig)},
        "pods-file.md": {"pods": lambda: _keys(PodConfig)},
        "server-file.md": {
            "server": _server_file,
            "access": lambda: _keys(AccessConfig),
            "oidc": lambda: _keys(OidcConfig),
            "projects": lambda: _keys(ProjectConfig),
            "prices": lambda: _keys(Prices),
            "notify": lambda: _keys(NotifyConfig),
            "webhook": lambda: _keys(WebhookConfig),
            "email": lambda: _keys(EmailConfig),
        },
        "names-and-limits.md": {"names": _names, "files": _file_limits},
        "journal.md": {"events": _events, "fields": _event_fields},
    }
    for name, made in parts.items():
        text = (REFERENCE / name).read_text(encoding="utf-8")
        for part, make in made.items():
            begin, end = f"<!-- begin {part} -->\n", f"<!-- end {part} -->"
            before, _, rest = text.partition(begin)
            after = rest.partition(end)[2]
            text = f"{before}{begin}\n{make().strip()}\n\n{end}{after}"
        yield REFERENCE / name, text


# ---- names and limits ----


def _names() -> str:
    rows = [(rule.what.partition(" ")[2], rule.form) for rule in names.RULES]
    return f"{_table(('name', 'what it may be'), rows)}\n\nA site has at most {names.MAX_LABELS} labels."


def _file_limits() -> str:
    limits = {
        "size": f"{toml.MAX_BYTES >> 20} MiB",
        "nesting depth of tables, lists and dotted keys": f"{toml.MAX_DEPTH}",
        "values in a YAML file, after expanding aliases": f"{toml.MAX_VALUES:,}",
        "length of a number, or of an unquoted word in TOML": f"{toml.MAX_WORD_LENGTH:,}",
    }
    return _table(("limit", "maximum"), limits.items())


# ---- the run file ----


def _run_file() -> str:
    return _sections(RunConfig, [field.name for field in dataclasses.fields(RunConfig)])


def _server_file() -> str:
    addresses = next(_key_rows(ServerConfig))  # the one key outside of tables, which comes first
    top = _table(("key", "type", "default", "range", "description"), [addresses])
    hints = typing.get_type_hints(ServerConfig)
    here = [name for name, hint in hints.items() if dataclasses.is_dataclass(hint) and hint is not GatewayConfig]
    return f"{top}\n\n{_sections(ServerConfig, here)}"


def _policy() -> str:
    version = next(_key_rows(Policy))  # the one key outside of tables, which comes first
    top = _table(("key", "type", "default", "range", "description"), [version])
    return f"{top}\n\n{_sections(Policy, [field.name for field in dataclasses.fields(Policy)[1:]])}"


def _datasets() -> str:
    _, (key, kind, _, bounds, text), *others = _key_rows(Dataset)  # the name is no key, and a declared path is required
    others += [(f"`allow.{row[0][1:]}", *row[1:]) for row in _key_rows(type(Dataset().allow))]
    return _table(("key", "type", "default", "range", "description"), [(key, kind, "required", bounds, text), *others])


def _sections(cls: type, names: Iterable[str]) -> str:
    """Return one section for each named table of a TOML file."""
    docs, hints = field_docs(cls), typing.get_type_hints(cls)
    sections = []
    for name in names:
        hint = hints[name]
        heading = f"[[{name}]]" if typing.get_origin(hint) is tuple else f"[{name}]"
        section = f"### `{heading}`\n\n{_one_line(docs[name])}"
        for table in (hint, *typing.get_args(hint)):
            if dataclasses.is_dataclass(table) and table is not Sweep:  # its keys are those of the whole file
                section += f"\n\n{_keys(typing.cast(type, table))}"
        sections.append(section)
    return "\n\n".join(sections)


def _tasks() -> str:
    """Return one section for each built-in task, and one for the options that the tasks on tables share."""
    shared_rows = list(_key_rows(TableOptions))
    table_tasks = []
    sections = []
    for name, path in sorted(registry.BUILT_IN.items()):
        module, _, attribute = path.partition(":")
        cls = getattr(__import__(module, fromlist=[attribute]), attribute)
        description = _one_line(inspect.getdoc(cls) or "")
        rows = list(_key_rows(cls))
        if issubclass(cls, TableOptions):
            table_tasks.append(f"`{name}`")
            description += " It also takes the [options for reading tables](#options-for-reading-tables)."
            rows = [row for row in rows if row not in shared_rows]
        keys = _table(("key", "type", "default", "range", "description"), rows)
        sections.append(f"### `{name}`\n\n{description}\n\n{keys}")
    scope = (
        f"The tasks {', '.join(table_tasks[:-1])} and {table_tasks[-1]} share these options. "
        "If a task's own section lists one of them again, that row applies."
    )
    sections.append(f"### Options for reading tables\n\n{scope}\n\n{_keys(TableOptions)}")
    return "\n\n".join(sections)


def _strategies() -> str:
    columns = ("strategy", "key", "type", "default", "range", "description")
    rows = []
    for name, cls in STRATEGIES.items():
        keys = list(_key_rows(cls)) or [("–", "", "", "", "no options")]
        rows += [(f"`{name}`" if number == 0 else "", *key) for number, key in enumerate(keys)]
    return _table(columns, rows)


def _keys(cls: type) -> str:
    return _table(("key", "type", "default", "range", "description"), _key_rows(cls))


def _key_rows(cls: type) -> Iterator[tuple[str, str, str, str, str]]:
    docs, hints, ranges = field_docs(cls), typing.get_type_hints(cls), _ranges(cls)
    for field in dataclasses.fields(cls):
        if docs[field.name].startswith("Internal:"):
            continue
        default = "required" if is_required(field) else _value(default_of(field))
        if isinstance(field.default, Default):  # writing the number would change the run
            default = _value(None)
        key = DOCUMENTED_KEYS.get(field.name, field.name)
        yield f"`{key}`", _type(hints[field.name]), default, ranges.get(key, ""), docs[field.name]


def _ranges(cls: type) -> dict[str, str]:
    """Return each key's range, from its type or from a ``check_range`` call in ``__post_init__``."""
    found = {DOCUMENTED_KEYS.get(name, name): str(allowed) for name, allowed in field_ranges(cls).items()}
    for base in reversed(cls.__mro__):
        if "__post_init__" not in vars(base):
            continue
        names = vars(sys.modules[base.__module__])
        tree = ast.parse(textwrap.dedent(inspect.getsource(vars(base)["__post_init__"])))
        for call in ast.walk(tree):
            if not isinstance(call, ast.Call) or not isinstance(call.func, ast.Name) or not call.args:
                continue
            name = call.args[0].value if isinstance(call.args[0], ast.Constant) else ""
            key = str(name).rpartition(".")[2]
            if call.func.id == "check_range":
                bounds = (f"{_words(word.arg)} {_bound(word.value, names)}" for word in call.keywords)
                found[key] = ", ".join(bounds) or "finite"
    return found


def _bound(node: ast.expr, names: Mapping[str, Any]) -> str:
    """A bound as a number; another key, such as ``self.num_partitions``, as its name."""
    if isinstance(node, ast.Attribute):
        return f"`{node.attr}`"
    if isinstance(node, ast.Name):
        return str(names[node.id])
    return ast.unparse(node)


def _words(name: str | None) -> str:
    return (name or "").replace("_", " ")


def _value(value: Any) -> str:
    """A value as TOML writes it; a table's own section has its keys."""
    if dataclasses.is_dataclass(value) or value == {} or (isinstance(value, tuple) and any(map(_is_table, value))):
        return "see below" if value != {} else "empty"
    if value is None:
        return "unset"
    if isinstance(value, bool):
        return f"`{str(value).lower()}`"
    if isinstance(value, tuple):
        return f"`{json.dumps(value)}`"
    if isinstance(value, Mapping):
        return f"`{{ {', '.join(f'{key} = {json.dumps(item)}' for key, item in value.items())} }}`"
    return f'`"{value}"`' if isinstance(value, str) else f"`{value}`"


def _is_table(value: Any) -> bool:
    return dataclasses.is_dataclass(value)


def _type(hint: Any) -> str:
    origin, arguments = typing.get_origin(hint), typing.get_args(hint)
    if origin is typing.Literal:
        return " or ".join(_value(argument) for argument in arguments)
    hint = getattr(hint, "__supertype__", hint)  # of a NewType
    if dataclasses.is_dataclass(hint) or hint == Mapping[str, object]:
        return "table"
    if origin in (typing.Union, types.UnionType):
        return " or ".join(filter(None, map(_type, arguments)))
    if origin in (tuple, list):
        return f"list of {_type(arguments[0])}"
    if origin in (dict, Mapping):
        return f"{_type(arguments[1])}, by name"
    return WORDS[str if hint is Cause else hint]


# ---- scenarios ----


def _scenario() -> str:
    names = [field.name for field in dataclasses.fields(Scenario) if field.name not in ("config", "defaulted")]
    return _sections(Scenario, names)


def _shipped() -> str:
    columns = ("scenario", "purpose", "expected", "sites", "rounds", "seconds")
    rows = []
    for name, path in shipped().items():
        it = Scenario.from_file(path)
        if name not in SECONDS:
            raise ValueError(f"add the run time of {name} to SECONDS in {__file__}")
        expected = ", ".join(f"{figure} {bound}".replace("_", " ") for figure, bound in it.scenario.expect.items())
        sizes = (it.population.sites, it.config.run.rounds, SECONDS[name])
        rows.append((f"`{name}`", it.scenario.teaches, expected, *map(str, sizes)))
    return _table(columns, rows)


def _presets() -> str:
    tables = []
    for kind, presets in (("device", DEVICES), ("link", LINKS)):
        keys = list(dict.fromkeys(key for preset in presets.values() for key in preset))
        rows = [(f"`{name}`", *(_preset(preset.get(key)) for key in keys)) for name, preset in presets.items()]
        tables.append(_table((kind, *keys), rows))
    hours = [(f"`{name}`", *map(str, by_hour)) for name, by_hour in AVAILABILITY.items()]
    tables.append(_table(("availability", *map(str, range(24))), hours))
    return "\n\n".join(tables)


def _preset(value: Any) -> str:
    return f"{value:g}" if isinstance(value, float) else str(value or "")


# ---- the fleet file ----


def _fleet_file() -> str:
    names = [field.name for field in dataclasses.fields(Fleet) if field.name != "sites"]
    return _plain_sections(Fleet, names)


def _fleet_site() -> str:
    sections = ["ssh", "proxy", "kubernetes", "gpu", "data", "datasets", "serving", "needs"]
    return _keys(Site) + "\n\n" + _plain_sections(Site, sections)


def _bundle_file() -> str:
    sections = _plain_sections(BundleSource, ["images", "helm", "k3s", "snaps"])
    download = f"### Downloads\n\nWhere the type is path or table, the table has these keys.\n\n{_keys(Download)}"
    return f"{_keys(BundleSource)}\n\n{sections}\n\n{download}"


def _plain_sections(cls: type, names: Iterable[str]) -> str:
    """Return one section for each key of a YAML file that holds mappings, followed by their nested mappings."""
    hints, docs = typing.get_type_hints(cls), field_docs(cls)
    sections = []
    for name in names:
        arguments = typing.get_args(hints[name])
        for table in (hints[name], *arguments, *(inner for one in arguments for inner in typing.get_args(one))):
            if dataclasses.is_dataclass(table):
                within = [key for key, hint in typing.get_type_hints(table).items() if _has_table(hint)]
                keys = _keys(typing.cast(type, table))
                sections.append(f"### `{name}`\n\n{_one_line(docs[name])}\n\n{keys}")
                if within:
                    sections.append(_plain_sections(typing.cast(type, table), within))
    return "\n\n".join(sections)


def _has_table(hint: Any) -> bool:
    return any(dataclasses.is_dataclass(part) for part in (hint, *typing.get_args(hint)))


# ---- commands ----


def _commands() -> str:
    return "\n\n".join(_command(command, path) for command, path in _walk(tree.build(), "fl"))


def _walk(command: click.Command, path: str) -> Iterator[tuple[click.Command, str]]:
    yield command, path
    if isinstance(command, click.Group):
        for name, below in sorted(command.commands.items()):
            yield from () if below.hidden else _walk(below, f"{path} {name}")


def _command(command: click.Command, path: str) -> str:
    context = click.Context(command, info_name=path, max_content_width=200)
    pieces = [f"{'#' * min(path.count(' ') + 2, 5)} `{path}`", _plain(command.help)]
    if subs := sorted((name, sub) for name, sub in getattr(command, "commands", {}).items() if not sub.hidden):
        listed = [(f"`{path} {name}`", _plain(sub.help).split("\n", 1)[0]) for name, sub in subs]
        pieces.append(_table(("command", "description"), listed))
    if not subs or getattr(command, "invoke_without_command", False):
        usage = " ".join([path, *command.collect_usage_pieces(context)])
        pieces.append(f"```\n{usage}\n```")
    helps = _helps(command)
    rows = [_parameter(parameter, helps) for parameter in command.params if parameter.name != "help"]
    if rows:
        pieces.append(_table(("argument or option", "default", "description"), rows))
    return "\n\n".join(pieces)


def _helps(command: click.Command) -> dict[str | None, str]:
    """The help of each parameter, from the function: newer versions of click lose that of arguments."""
    hints = typing.get_type_hints(inspect.unwrap(command.callback), include_extras=True) if command.callback else {}
    declared = {name: hint.__metadata__[0].help for name, hint in hints.items() if hasattr(hint, "__metadata__")}
    return {
        parameter.name: declared.get(parameter.name or "") or getattr(parameter, "help", None) or ""
        for parameter in command.params
    }


def _parameter(parameter: click.Parameter, helps: Mapping[str | None, str]) -> tuple[str, str, str]:
    is_flag = isinstance(parameter, click.Option) and parameter.is_flag
    names = ", ".join(parameter.opts) if isinstance(parameter, click.Option) else parameter.human_readable_name
    if parameter.param_type_name == "option":
        names = " / ".join([names, *parameter.secondary_opts])
        if not is_flag:
            names += f" {parameter.metavar or _kind(parameter.type)}"
    default = parameter.default
    if parameter.required:
        shown = "required"
    elif is_flag and parameter.secondary_opts and default is not None:
        shown = f"`{(parameter.opts if default else parameter.secondary_opts)[0]}`"
    else:
        shown = "" if default in (None, "") or is_flag else f"`{default}`"
    return f"`{names}`", shown, _plain(helps[parameter.name])


def _kind(kind: Any) -> str:
    return (
        "|".join(map(str, kind.choices)) if isinstance(kind, click.Choice) else kind.name.upper().removesuffix(" RANGE")
    )


def _plain(help_text: str | None) -> str:
    """A help text without rich's markup."""
    return re.sub(r"\[dim\]|\[/\]", "", inspect.cleandoc(help_text or ""))


# ---- errors and events ----


def _errors() -> str:
    def rows(cls: type[FLError], depth: int) -> Iterator[tuple[str, str, str]]:
        name = f"{'&nbsp;' * 4 * depth}`{cls.__name__}`"
        meaning = "any error below" if cls is FLError else _one_line((inspect.getdoc(cls) or "").partition("\n\n")[0])
        yield name, str(cls.exit_status), meaning
        for sub in cls.__subclasses__():
            if sub.__module__ == errors.__name__:
                yield from rows(sub, depth + 1)

    return _table(("class", "status", "description"), rows(FLError, 0))


def _events() -> str:
    rows = []
    for kind, cls in KINDS.items():
        names = ", ".join(f"`{field.name}`" for field in dataclasses.fields(cls))
        rows.append((f"`{kind}`", _one_line(inspect.getdoc(cls) or ""), names))
    return _table(("event", "description", "fields"), rows)


def _event_fields() -> str:
    kinds: dict[str, dict[str, None]] = {}  # a field may have another type in another event
    for cls in KINDS.values():
        for name, hint in typing.get_type_hints(cls).items():
            kinds.setdefault(name, {})[_type(hint)] = None
    if missing := kinds.keys() - FIELDS.keys():
        raise ValueError(f"describe these in FIELDS of {__file__}: {', '.join(sorted(missing))}")
    rows = [(f"`{name}`", " or ".join(kinds[name]), FIELDS[name]) for name in sorted(kinds)]
    return _table(("field", "type", "description"), rows)


# ---- Markdown ----


def _table(columns: tuple[str, ...], rows: Iterable[tuple[str, ...]]) -> str:
    lines = [columns, ("---",) * len(columns), *rows]
    return "\n".join(
        f"| {' | '.join(_one_line(cell).replace('|', chr(92) + '|') for cell in line)} |" for line in lines
    )


def _one_line(text: str) -> str:
    return re.sub(r"\s+", " ", text.replace("``", "`")).strip()


if __name__ == "__main__":
    main()
