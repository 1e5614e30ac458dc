"""``fl up``: runs a local federation in the foreground until Ctrl-C.

Its dependencies take seconds to import, so they are imported after the first line of output.
"""

from __future__ import annotations

import contextlib
import inspect
import shlex
import time
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from rich.console import Group, RenderableType
from rich.live import Live
from rich.table import Table

from fl import console
from fl.commands.options import Overrides
from fl.errors import ConfigError, UnreachableError
from fl.flower.wire.versions import require_supported_flower
from fl.system.files import check_exists
from fl.system.machine import portable
from fl.system.processes.supervision import interrupt_on_signals
from fl.system.text import counted
from server.commands.options import NumSites
from server.processes.discovery import choose_home

if TYPE_CHECKING:
    from fl.data.holdout import Holdout
    from server.client import Client
    from server.local import LocalFederation, SiteStatus

POLL_INTERVAL_S = 2.0
TICK_S = 0.2
SHOWN_RUNS = 5
_SITE_TABLES = ("population", "split")

Home = Annotated[Path | None, typer.Option(help="State directory of the federation. [dim]default: .fedfleet[/]")]


def up(
    sites: NumSites = 3,
    task: Annotated[
        str | None, typer.Option(help="Task whose data the sites get: a name (fl run tasks), or a run file (.toml).")
    ] = None,
    data: Annotated[
        Path | None, typer.Option(help="Dataset to partition, or a directory or table per site; default: the task's.")
    ] = None,
    split: Annotated[str, typer.Option(help="Partitioning: iid, dirichlet, label or quantity.")] = "iid",
    alpha: Annotated[float, typer.Option(help="Concentration of --split dirichlet; smaller is more non-IID.")] = 0.5,
    seed: Annotated[int, typer.Option(help="Seed of the partitioning.")] = 1,
    node_config: Annotated[
        str | None, typer.Option(metavar="KEY=VALUE…", help="Extra entries for the apps' context.node_config.")
    ] = None,
    port: Annotated[int | None, typer.Option(help="Port of the SuperLink; default: a free port.")] = None,
    home: Home = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print connection details as JSON when ready.")] = False,
    serve_key: Annotated[
        list[str] | None,
        typer.Option(metavar="KEY|FILE", help="Public key whose model releases every site serves; repeatable."),
    ] = None,
    serve_model: Annotated[
        list[str] | None,
        typer.Option(metavar="ALIAS", help="Model that the sites serve; repeatable; default: production."),
    ] = None,
    site_column: Annotated[
        str | None, typer.Option(help="Column that holds each example's site; it replaces --num-sites and --split.")
    ] = None,
    allow_analysis: Annotated[
        list[str] | None,
        typer.Option(metavar="KIND", help="Kind of analysis that every site opts in to, such as gbdt; repeatable."),
    ] = None,
    *,
    overrides: Overrides = None,
    context: typer.Context = None,  # type: ignore[assignment]  # Typer passes it only with exactly this type
) -> None:
    """Run a local federation until Ctrl-C.

    Starts a centre and N sites, each with its own data. Use it from another terminal: fl run start FILE.toml, or
    fl run start DIR. A run file's population and split tables give the same sites as in a simulation; options
    take precedence. Needs Linux.
    """
    portable.require_linux("fl up", "fl sim run FILE.toml simulates a federation on any computer")
    require_supported_flower()
    check_exists(data)
    opt_ins = _serving_options(serve_key, serve_model) | {"analyses": tuple(allow_analysis or ())}
    home = choose_home(home)
    if site_column is not None and (task is None or split != "iid"):
        raise ConfigError("--site-column needs --task, and replaces --split", hint="--task run.toml")
    if overrides and not (task and task.endswith(".toml")):
        raise ConfigError("--set changes a run file", hint="--task run.toml")
    options = {"sites": sites, "data": data, "split": split, "alpha": alpha, "seed": seed, "site_column": site_column}
    given = {key: value for key, value in options.items() if _is_given(key, value, context)}
    what = counted(sites, "site") if site_column is None else f"a site for each value of {site_column}"
    tables = _read_tables(task, overrides or [])
    may_name_sites = task is not None and (tables.keys() & _SITE_TABLES or (data and data.is_dir()))
    if not may_name_sites:
        _announce(what, home, given, has_task=task is not None)
    with console.busy("importing Flower"):
        from fl.config.overrides import parse_overrides
        from fl.data.partitioning import SplitConfig
        from server.commands.access import dashboard
        from server.local import FederationConfig, LocalFederation, flower_cli
        from server.local.federation import MAX_SITES
        from server.local.population import with_sites
        from server.local.shards import ShardsConfig, site_names
    shards, names = None, tuple[str, ...]()
    if task is not None:
        name, task_options, search_path, holdout, run_seed = _read_task(task, tables)
        shards = ShardsConfig(
            task=name,
            options=task_options,
            source=data,
            split=SplitConfig(kind=split, alpha=alpha),  # type: ignore[arg-type]  # checked by SplitConfig
            seed=seed,
            search_path=search_path,
            site_column=site_column,
            holdout=holdout,
        )
        shards = with_sites(shards, tables, run_seed, given, console.say)
        if may_name_sites and not shards.sites:
            _announce(what, home, given, has_task=True)
        if shards.sites:
            sites = len(names := tuple(site.id for site in shards.sites))
            console.say(f"starting a SuperLink and {counted(sites, 'site')} in {home}: {', '.join(names)}")
        elif site_column is not None and (sites := len(names := tuple(site_names(shards)))) > MAX_SITES:
            raise ConfigError(
                f"--site-column: {site_column} has {sites:,} values, and fl up starts at most {MAX_SITES} sites",
                hint="simulate them with fl sim run and population.column",
            )
    entries = parse_overrides([node_config]) if node_config else {}
    config = FederationConfig(
        home=home,
        sites=sites,
        names=names,
        port=port,
        data=shards,
        node_config=entries,
        shares_imports=True,
        serverapps_share_imports=False,  # so that a user's ServerApp has all cores
        **opt_ins,
    )
    with interrupt_on_signals(), contextlib.ExitStack() as stack:
        with console.busy("starting the federation") as progress:
            federation = stack.enter_context(LocalFederation(config, say=console.say, progress=progress))
        if as_json:
            console.print_json(federation.as_dict())
        for site, server in federation.model_servers.items() if serve_key else ():
            console.say(f"{site} serves models at {server['url']}, with the token in {server['token_file']}")
        console.say(f"the control plane is at {federation.control_plane_url}")
        dashboard.announce(federation.server)
        flower_home = shlex.quote(str(federation.home / flower_cli.DIRECTORY))
        console.say(f"run a Flower app with: FLWR_HOME={flower_home} flwr run . --stream")
        console.say(f"ready at {federation.control.address}; press Ctrl-C to stop")
        try:
            _watch(federation)
        except KeyboardInterrupt:
            console.say("stopping all processes")


def _is_given(option: str, value: object, context: typer.Context | None) -> bool:
    source = context.get_parameter_source(option) if context else None
    return bool(source.name != "DEFAULT" if source else value != inspect.signature(up).parameters[option].default)


def _announce(what: str, home: Path, given: Mapping[str, Any], *, has_task: bool) -> None:
    """Name the sites that the options describe, and the options without effect."""
    console.say(f"starting a SuperLink and {what} in {home}")
    for option in () if has_task else sorted(given.keys() & {"data", "split", "alpha", "seed"}):
        console.warn(f"--{option} has no effect: without --task, no data is partitioned")
    if has_task and "alpha" in given and (split := given.get("split", "iid")) != "dirichlet":
        kind = "by --site-column" if "site_column" in given else "IID" if split == "iid" else split
        console.warn(f"--alpha has no effect: the split is {kind}; --alpha needs --split dirichlet")
    if "site_column" in given and "sites" in given:
        console.warn("--num-sites has no effect: --site-column names the sites")


def _serving_options(keys: list[str] | None, models: list[str] | None) -> dict[str, Any]:
    """Return the settings of ``FederationConfig`` for ``--serve-key`` and ``--serve-model``."""
    if not keys:
        if models:
            raise ConfigError("--serve-model needs --serve-key", hint="fl site key writes a key pair")
        return {}
    from fl.secagg.storage import read_public_key
    from fl.system.installation import extras

    extras.require("onnxruntime", extra="serving")
    options = {"serve_keys": tuple(read_public_key(key).hex() for key in keys)}
    return options | ({"serve_models": tuple(models)} if models else {})


def _read_tables(task: str | None, overrides: list[str]) -> dict[str, Any]:
    """Return the tables of ``--task`` after ``--set``; none unless it is a run file."""
    if not (task and task.endswith(".toml")):
        return {}
    from fl.config import read_toml
    from fl.runfile import RunConfig
    from fl.runfile.raw_tables import overridden, settings

    return overridden(RunConfig, read_toml(Path(task)), settings(overrides))


def _read_task(task: str, tables: Mapping[str, Any]) -> tuple[str, Mapping[str, Any], Path | None, Holdout | None, int]:
    """Return the name, options, module search path, holdout and run seed of a task given by name or by run file."""
    if task.endswith(".py"):
        hint = f"name its run file, as in --task run.toml; fl init {task} writes one"
        raise ConfigError(f"--task is the script {task}, whose arguments are unknown", hint=hint)
    if not task.endswith(".toml"):
        if "/" in task:
            check_exists(Path(task))
        return task, {}, Path.cwd() if ":" in task else None, None, 1
    from fl.runfile import RunConfig, options
    from fl.tasks import hub
    from server.commands.settings import review

    config = RunConfig.from_dict({name: table for name, table in tables.items() if name not in _SITE_TABLES})
    review(config, path := Path(task))
    table = hub.with_downloaded_models(config.task, path.resolve().parent)
    return table["name"], options(table), path.resolve().parent, config.holdout, config.run.seed


def _watch(federation: LocalFederation) -> None:
    """Supervise the federation, and show its status if stderr is a terminal."""
    if not console.err.is_terminal:
        while True:
            federation.poll()
            time.sleep(TICK_S)
    from server.client import Client

    with (
        Client.of_home(federation.server.path) as client,
        Live(console=console.err, auto_refresh=False, transient=True) as live,
    ):
        checked_at = float("-inf")
        while True:
            federation.poll()
            if time.monotonic() - checked_at > POLL_INTERVAL_S:
                live.update(_status_display(federation, client), refresh=True)
                checked_at = time.monotonic()
            time.sleep(TICK_S)


def _status_display(federation: LocalFederation, client: Client) -> RenderableType:
    try:
        sites, runs = federation.status(), client.runs(limit=SHOWN_RUNS)
    except UnreachableError as error:
        return error.message
    tables = [site_table(sites)]
    if runs:
        tables.append(console.Table(("run", "state", ""), [(run.name, run.label, run.words) for run in runs]).to_rich())
    return Group(*tables)


def site_table(sites: list[SiteStatus]) -> Table:
    """Return a table with one row per site."""
    rows = [
        (it.name, str(it.node_id), it.status, "" if it.examples is None else str(it.examples), str(it.lives))
        for it in sites
    ]
    colours = {site.status: "red" for site in sites} | {"online": "green", "registered": "yellow"}
    return console.Table(("site", "node", "status", "examples", "starts"), rows).to_rich(colours=colours)
