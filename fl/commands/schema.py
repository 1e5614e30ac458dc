"""``fl schema``: prints the JSON Schema of a configuration file."""

from collections.abc import Callable, Mapping
from pkgutil import resolve_name
from typing import Annotated

import typer

from fl import console
from fl.commands.options import AsJson
from fl.commands.output import print_rows
from fl.config import unknown
from fl.config.json_schema import DIALECT, Schema, mapping_schema, object_schema, table_schema
from fl.config.task_specs import ANALYSES, TASKS

_TEXT = {"type": "string"}
_BOUND = "fl.metrics.thresholds:Bound"
Kind = Annotated[str | None, typer.Argument(help="The kind of file.", autocompletion=lambda: list(KINDS))]


def _table(path: str, overrides: Mapping[str, Schema | None] | None = None) -> Schema:
    """Return the schema of ``module:Class``. The class is imported by name, because most are in higher layers."""
    return table_schema(resolve_name(path), overrides)


def _by_name(what: str, options: Mapping[str, Schema], definitions: Schema, *, allows_custom: bool = True) -> Schema:
    """Return the schema of a table whose ``name`` selects its other keys, and add those to ``definitions``."""
    cases = []
    for name, table in options.items():
        selected = {"name": {"const": name}}
        definitions[f"{what}-{name}"] = table | {"properties": selected | table["properties"]}
        cases.append({"if": {"properties": selected, "required": ["name"]}, "then": {"$ref": f"#/$defs/{what}-{name}"}})
    custom = {**_TEXT, "pattern": ":", "description": f"A custom {what}, as `module:Class`."}
    names = {"anyOf": [{"enum": list(options)}, *([custom] if allows_custom else [])]}
    # ``allOf`` gives exact errors. ``anyOf`` accepts everything; it is for editors that do not complete from ``then``.
    choices = {"allOf": cases, "anyOf": [*(case["then"] for case in cases), {}]}
    return {"type": "object", "properties": {"name": names}, "required": ["name"], **choices}


def _with_scripts(task: Schema, definitions: Schema) -> Schema:
    """Add to the schema of ``[task]`` that a Python file's name selects the keys of a script."""
    name = {**_TEXT, "pattern": r"^[^:]+\.py$", "description": "A training script, such as `train.py`."}
    arguments = {"anyOf": [_TEXT, {"type": "array", "items": {"type": ["string", "number"]}}]}
    variables = mapping_schema({"type": ["string", "number"]})
    table = _table("fl.projects.script:Command", {"arguments": arguments, "variables": variables})
    definitions["task-script"] = table | {"properties": {"name": name} | table["properties"]}
    keys = {"$ref": "#/$defs/task-script"}
    task["properties"]["name"]["anyOf"].append(name)
    task["allOf"].append({"if": {"properties": {"name": name}, "required": ["name"]}, "then": keys})
    task["anyOf"].insert(-1, keys)
    return task


def _run() -> Schema:
    definitions: Schema = {}
    own = {"id": _TEXT, "treatment": _TEXT, "subgroups": {}}
    parts = {name: _table(spec.path) for name, spec in ANALYSES.items() if not spec.has_parts}
    parts = {name: it | {"properties": own | it["properties"], "required": ["id"]} for name, it in parts.items()}
    analyses = {"type": "array", "items": _by_name("analysis", parts, definitions, allows_custom=False)}
    tasks = {name: _table(spec.path, {"analyses": analyses}) for name, spec in TASKS.items()}
    strategies = {name: table_schema(cls) for name, cls in resolve_name("fl.strategies.registry:STRATEGIES").items()}
    methods = _table("fl.runfile:PersonalisationConfig")["properties"]["method"]["enum"]
    run_keys: dict[str, Schema | None] = {
        "task": _with_scripts(_by_name("task", tasks, definitions), definitions),
        "strategy": _by_name("strategy", strategies, definitions),
        "personalisation.method": {"enum": [*methods, "none"]},
        **dict.fromkeys(
            (
                "measure",
                "simulation",
                "training.metrics",
                "training.personalisation",
                "secagg.clip_grows",
                "round.deadline_grows",
            )
        ),
    }
    sweep = _table("fl.runfile.sweep:Sweep", {"axes": None}) | mapping_schema({"type": ["array", "object"]})
    expect = mapping_schema(_table("fl.metrics.thresholds:Interval"))
    scenario_keys = {"config": None, "defaulted": None, "sweep": sweep, "scenario.expect": expect}
    run, scenario = _table("fl.runfile:RunConfig", run_keys), _table("simulations:Scenario", scenario_keys)
    run["properties"]["secagg"]["anyOf"][1] = {"type": "boolean"}  # true stands for the empty table
    version = {"const": 2, "description": "Has no effect."}
    return run | {"properties": {"version": version} | run["properties"] | scenario["properties"], "$defs": definitions}


def _gate() -> Schema:
    bound = _table(_BOUND)
    bounds = mapping_schema(bound)
    interval = {"type": "boolean", "description": "Whether the whole 95 % confidence interval must meet the bounds."}
    pooled = mapping_schema(bound | {"properties": {**bound["properties"], "interval": interval}})
    tables = {"sites": pooled, "worst_site": bounds, "against": pooled, "centre": bounds}
    return _table("server.settings.gate:Gate", tables)


def _pipeline() -> Schema:
    definitions = (run := _run()).pop("$defs")
    keys = {"run": {"anyOf": [_TEXT, run]}, "gate": {"anyOf": [_TEXT, _gate()]}, "code": None}
    return _table("server.settings.pipeline:PipelineConfig", keys) | {"$defs": definitions}


def _server() -> Schema:
    tables = {
        "access": _table("server.settings.access:AccessConfig"),
        "oidc": _table("server.settings.access:OidcConfig"),
        "prices": _table("fl.report.prices:Prices"),
        "notify": {"type": "array", "items": _table("server.settings.notify:NotifyConfig")},
        "projects": mapping_schema(_table("server.settings.projects:ProjectConfig")),
    }
    return _table("server.settings.server:ServerConfig", tables)


def _policy() -> Schema:
    version = {"type": "integer", "minimum": 1, "maximum": resolve_name("fl.policy.upgrade:FORMAT")}
    return _table("fl.policy.loader:Policy", {"version": version, "vote": mapping_schema(_table(_BOUND))})


def _datasets() -> Schema:
    dataset = _table("edge.owner.datasets:Dataset", {"name": None}) | {"required": ["path"]}
    return object_schema({"datasets": mapping_schema(dataset)})


def _simulated_sites() -> Schema:
    site = {
        "id": {**_TEXT, "description": "The site's ID."},
        "examples": {"type": "integer", "minimum": 1, "description": "Number of examples at the site."},
        "device": {**_TEXT, "description": "The name of one of the scenario's `[[devices]]`."},
        "link": {**_TEXT, "description": "The name of one of the scenario's `[[links]]`."},
    }
    return object_schema({"sites": {"type": "array", "items": object_schema(site, "id"), "minItems": 1}}, "sites")


KINDS: Mapping[str, tuple[str, Callable[[], Schema]]] = {
    "run": ("run file or scenario", _run),
    "pipeline": ("pipeline file", _pipeline),
    "gate": ("gate file", _gate),
    "server": ("server.toml", _server),
    "site": (
        "site.toml",
        lambda: _table("edge.site_file:SiteFile", {"notify": _table("fl.notify.site_settings:NotifySettings")}),
    ),
    "policy": ("policy.toml", _policy),
    "datasets": ("datasets.toml", _datasets),
    "pods": ("pods.toml", lambda: _table("edge.runner.executors.pods.config:PodConfig")),
    "fleet": ("fleet file", lambda: resolve_name("edge.fleet.schema:schema")()),
    "bundle": ("bundle file", lambda: _table("edge.fleet.bundle:BundleSource")),
    "simulated-sites": ("sites file of population.fleet", _simulated_sites),
}


def schema_of(kind: str) -> Schema:
    """Return the complete schema of a kind of file."""
    if (kind := "run" if kind == "scenario" else kind) not in KINDS:
        raise unknown("kind of file", kind, KINDS)
    file, build = KINDS[kind]
    return {"$schema": DIALECT, "title": f"fedfleet's {file}", **build()}


def schema(kind: Kind = None, as_json: AsJson = False) -> None:
    """Print the JSON Schema of a configuration file, for editors.

    Without KIND, lists the kinds. Save the schema next to your file, and name it in the first line, in TOML as
    '#:schema run.schema.json'. In YAML, give it to your editor's language server.
    """
    if kind is None:
        rows = [(name, file) for name, (file, _) in KINDS.items()]
        print_rows([{"kind": name, "file": file} for name, file in rows], ("kind", "file"), rows, as_json=as_json)
    else:
        console.print_json(schema_of(kind))
