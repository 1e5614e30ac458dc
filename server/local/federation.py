"""Run a federation on one computer, for ``fl up``: a centre and N sites with their own data and keys.

The processes are the same as in a deployment: sites enrol with a join token and reach the centre only through the
gateway. All processes stop together. The state directory contains::

    lock              held while the federation runs
    federation.json   connection details; exists only while the federation runs
    flwr/             a ``FLWR_HOME`` that is logged in to the centre while the federation runs
    server/           the centre's state directory (``server.home``). Its keys and sites are new at each start, and
                      the keys are erased on exit, even after a crash. The store and its earlier runs are kept
    sites/site-1/     a site's state directory (``edge.home``) with data and logs; keys and certificates are erased too
    runs/             one journal per run

Commands in other terminals find the federation through ``server.processes.discovery``.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import os
import shutil
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Annotated, Any

import tomli_w

from fl.config import check_range, read_toml, to_dict
from fl.config.bounds import Port, Range, check_bounds
from fl.config.names import MODEL, PROJECT, SITE
from fl.console import human_seconds
from fl.errors import BusyError, ConfigError, StorageError
from fl.flower.wire.names import PROGRAMS
from fl.flower.wire.versions import require_supported_flower
from fl.link.serving_report import MAX_MODELS
from fl.link.token import JoinToken
from fl.policy.analyses import AnalysisPolicy
from fl.protocol.site_names import NumberedSiteNames
from fl.serving.release import HEX_256
from fl.system.files import Lock, state_directory, write_atomic
from fl.system.machine import portable
from fl.system.network import ports
from fl.system.processes import fork_server
from fl.system.processes.interrupts import deferred_interrupts
from fl.system.processes.supervision import Group, Restart, environment, python
from server.home import Home
from server.local import flower_cli, opt_ins, shards
from server.processes import superlink, supervisor
from server.processes.discovery import FEDERATION, GRACE_S, TICK_S, acquire_lock, write_facts
from server.registry import flower_nodes, join_tokens
from server.registry.registrar import Registrar, init_home
from server.revision import REVISION, revision_lock
from server.scheduler.recover import stop_unfinished
from server.settings.gateway import GatewayConfig
from server.settings.server import ControlConfig, EnrolmentConfig, ServerConfig
from server.store.backends import VARIABLE as STORE_URL

if TYPE_CHECKING:
    from fl.flower.wire.control import Control

MAX_SITES = 256
_PARTITION = f"{state_directory.PLACEHOLDER}/data"
_PARTITION_FILES = "partition.json"
READY_WITHIN_S = supervisor.READY_WITHIN_S
_SITE_MODULES = (
    "edge.site",
    "edge.enrolment.identity",
    "edge.link.process",
    "edge.runner.runner",
    "fl.flower.client_app",
)
PRELOADED_MODULES = (*PROGRAMS, "torch", *_SITE_MODULES)
"""Modules that the fork server preloads: those that several processes import."""
ONE_THREAD = dict.fromkeys(("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"), "1")
"""Thread pools do not survive a fork, so the fork server has none; tasks set their thread count afterwards."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class FederationConfig:
    """Settings of a local federation."""

    home: Path
    """The federation's state directory; created if needed."""

    sites: Annotated[int, Range(at_least=1, at_most=MAX_SITES)] = 3
    """Number of sites."""

    names: tuple[str, ...] = ()
    """The name of each site; by default ``site-1`` and so on."""

    port: Port | None = None
    """Port of the gateway on 127.0.0.1. By default, a free port is chosen."""

    data: shards.ShardsConfig | None = None
    """The dataset to partition among the sites. Without it, apps get only the site's partition ID."""

    node_config: Mapping[str, bool | int | float | str] = dataclasses.field(default_factory=dict)
    """Additional entries of ``context.node_config`` at every site."""

    shares_imports: bool = False
    """Whether processes are started by ``fl.system.processes.fork_server``, whose name ``ps`` then shows."""

    serverapps_share_imports: bool = True
    """Whether ``shares_imports`` includes ServerApps, which then compute with one thread. Otherwise they start as at
    any centre."""

    serve_keys: tuple[str, ...] = ()
    """Public keys, in hexadecimal, whose releases every site serves. Without any, the sites do not opt in."""

    serve_models: tuple[str, ...] = ("production",)
    """The models that the sites then serve: ``alias`` or ``project/alias``."""

    analyses: tuple[str, ...] = ()
    """Kinds of analysis that every site allows besides the default ones, such as ``gbdt``."""

    def __post_init__(self) -> None:
        AnalysisPolicy(allow=self.analyses)
        check_bounds(self)
        if self.names and len(set(map(SITE.check, self.names))) != self.sites:
            raise ConfigError(f"names must have {self.sites} different entries, one per site")
        for path in (site.data_dir for site in self.data.sites) if self.data else ():
            if path and path.resolve().is_relative_to(self.home.resolve() / "sites"):
                raise ConfigError(
                    f"{path} is in the state directory, which each start resets", hint="copy it elsewhere"
                )
            if path and {"'", '"'} & set(str(path.resolve())):
                raise ConfigError(f"{path} has a quote in its name, which Flower rejects", hint="rename it")
        if not all(map(HEX_256.fullmatch, self.serve_keys)):
            raise ConfigError("serve_keys has an entry that is not 64 lower-case hexadecimal digits")
        check_range("the number of served models", len(self.serve_models), at_least=1, at_most=MAX_MODELS)
        aliases = set()
        for project, slash, alias in (model.rpartition("/") for model in self.serve_models):
            if slash:
                PROJECT.check(project, key="the project of a served model")
            if MODEL.check(alias, key="a served model") in aliases:
                raise ConfigError(f"the alias {alias} is served twice", hint="requests name a model by its alias")
            aliases.add(alias)


@dataclasses.dataclass(frozen=True, slots=True)
class SiteStatus:
    """The current status of one site."""

    name: str
    node_id: int
    status: str
    """``online``, ``offline`` or ``registered``, as the SuperLink sees it."""
    lives: int
    """How often the site's process has been started."""
    examples: int | None
    """Number of examples at the site; ``None`` if it was given no data."""


class LocalFederation:
    """Context manager that runs a local federation, and leaves no process or private key behind on exit.

    Args:
        config: The federation's settings.
        say: Called with each progress message.
        progress: Called with the current start-up stage, its index and the number of stages.

    Raises (on entering):
        BusyError: If the state directory or the port is in use, or ``server/`` belongs to a standalone centre.
        ProcessError: If a process keeps crashing, or the sites do not come online in time.
        TaskError, ConfigError: If the data cannot be partitioned among the sites.
    """

    def __init__(
        self,
        config: FederationConfig,
        *,
        say: Callable[[str], None],
        progress: Callable[[str, int, int], None] = lambda *_: None,
    ) -> None:
        self.config = config
        self.home = config.home.resolve()
        self.control: Control
        self.control_plane_url: str
        """URL of the control plane."""
        self.sites: dict[str, int] = {}
        """Node id of each site, by name."""
        self.model_servers: dict[str, dict[str, str]] = {}
        """The ``url`` and ``token_file`` of each site's model server, which runs if the site's policy opts in."""
        self._say, self._progress = say, progress
        self._ends = contextlib.ExitStack()
        self._group: Group
        self._examples: list[int] | None = None
        self._has_shards = config.data is not None and all(site.examples is not None for site in config.data.sites)
        self._facts: dict[str, object] = {}

    @property
    def runs(self) -> Path:
        """Directory of the runs' journals."""
        return self.home / "runs"

    @property
    def secagg(self) -> Path:
        """Directory of the server's secure aggregation state."""
        return self.server.secagg

    @property
    def server(self) -> Home:
        """The centre's state directory."""
        return Home(self.home / "server")

    def __enter__(self) -> LocalFederation:
        portable.require_linux("a local federation")
        require_supported_flower()
        with contextlib.ExitStack() as stack:
            self._start(stack)
            self._ends = stack.pop_all()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._ends.close()

    def poll(self) -> None:
        """Supervise the processes, restarting any that exited. Call this regularly.

        Raises:
            ProcessError: If a process has crashed too often.
        """
        for line in self._group.poll():
            self._say(line)

    def status(self) -> list[SiteStatus]:
        """Return the current status of each site.

        Raises:
            UnreachableError: If SuperLink does not respond, for example while it restarts.
        """
        nodes = {node.node_id: node.status for node in self.control.nodes()}
        return [
            SiteStatus(
                name=name,
                node_id=node_id,
                status=nodes.get(node_id, "unregistered"),
                lives=self._group.children[name].lives,
                examples=self._examples[number] if self._examples else None,
            )
            for number, (name, node_id) in enumerate(self.sites.items())
        ]

    def _start(self, stack: contextlib.ExitStack) -> None:
        home, began = self.home, time.monotonic()

        def step(done: str) -> None:
            self._say(f"{done} after {human_seconds(time.monotonic() - began)}")

        home.mkdir(mode=0o700, parents=True, exist_ok=True)
        port = ports.check_port(self.config.port) if self.config.port else ports.free_port(reserve=True)
        lock = acquire_lock(
            home / "lock", hint="another fl up is using this directory; stop it, or pass another with --home"
        )
        stack.callback(lock.release)
        # Both files are removed however a federation ends. Only a machine failure leaves them, and it leaves both.
        if self.server.config_file.exists() and not (home / FEDERATION).exists():
            raise BusyError(
                f"{self.server.path} is the state directory of a centre",
                hint="pass another directory: fl up --home DIR",
            )
        names = list(self.config.names or NumberedSiteNames(self.config.sites))
        for data in (self._site_home(name) / "data" for name in names):
            if self._has_shards and _has_own_files(data):
                raise BusyError(
                    f"{data} has files that fl up did not write, and the site's partition would replace them",
                    hint="move them away, or pass another directory: fl up --home DIR",
                )
        (home / FEDERATION).unlink(missing_ok=True)
        if url := os.environ.pop(STORE_URL, None):  # that store belongs to another centre
            stack.callback(os.environ.__setitem__, STORE_URL, url)
        self.runs.mkdir(exist_ok=True)
        stack.callback(self._wait_for_sites_to_exit, names)  # runs after the group has closed
        self._group = stack.enter_context(Group(grace_s=GRACE_S, hold=[lock.fileno()]))
        self._group.erase(home / FEDERATION)
        if self.config.shares_imports:
            self._start_forks(stack)
        joining = self._init_centre(f"{supervisor.HOST}:{port}", names)
        for number, name in enumerate(names):
            self._start_site(name, number, joining[name])
        if self.config.data is not None and self._has_shards:  # while the processes start
            directories = [self._site_home(name) / "data" for name in names]
            self._examples = shards.write(self.config.data, directories)
            for data in directories:
                write_atomic(data.with_name(_PARTITION_FILES), json.dumps(_files_below(data)))
            step("the data is partitioned among the sites")
        self._progress("starting SuperLink and the gateway", 1, 4)
        own_fork_server = not self.config.serverapps_share_imports
        supervisor.start(self._group, self.server, say=self._say, own_fork_server=own_fork_server)
        self.control = stack.enter_context(self.server.connect())
        step("SuperLink and gateway are ready")
        with contextlib.closing(Registrar(self.server)) as registrar:
            self._wait(lambda: self._remove_earlier_sites(registrar), "the removal of earlier sites")
            registrar.apply()  # otherwise sites that enrolled early would wait for the gateway's next sync
        supervisor.start_control_plane(self._group, self.server)
        self._progress("waiting for the control plane", 2, 4)  # first, because polling the sites slows SuperLink
        self.control_plane_url = supervisor.wait_for_control_plane(self._group, self.server, say=self._say)
        # The connection stays, because without one flwr would silently start a simulation.
        self._group.erase(home / flower_cli.DIRECTORY / flower_cli.CREDENTIALS)
        flower_cli.log_in(home / flower_cli.DIRECTORY, self.server.path)
        flower_cli.exclude_from_app(home, self._say)
        self._progress("waiting for the sites", 3, 4)
        self._wait(lambda: self._all_online(names), "bringing all sites online", tick_s=0.3)
        step("all sites are online")
        task = self.config.data.task if self.config.data else None
        self._facts = write_facts(home, self.control.address, self.server, task=task, sites=self.sites)
        if self.config.serve_keys:
            self._facts["model_servers"] = self.model_servers

    def as_dict(self) -> dict[str, object]:
        """Return the federation's connection details, as in ``federation.json``, and its model servers."""
        return self._facts

    def _start_forks(self, stack: contextlib.ExitStack) -> None:
        env = environment(home=self.server.superlink / "flower", extra=ONE_THREAD)
        env[fork_server.MODULES_ENV_VAR] = " ".join(PRELOADED_MODULES)
        if os.path.isdir("/sys/kernel/mm/transparent_hugepage"):  # as a runner does, before torch first allocates
            env.setdefault("THP_MEM_ALLOC_ENABLE", "1")
        portable.raise_open_file_limit()  # forks have the server's limits
        path = superlink.start_forks(self._group, (), home=self.home, env=env, name="shared fork server")
        os.environ[fork_server.SOCKET_ENV_VAR] = str(path)
        stack.callback(os.environ.pop, fork_server.SOCKET_ENV_VAR)
        self._wait(path.exists, "the start of the fork server", tick_s=0.01)

    def _init_centre(self, address: str, names: list[str]) -> dict[str, JoinToken]:
        """Initialise the centre with new keys, and create a join token for each site."""
        centre = self.server
        for path in (centre.ca, centre.gateway, centre.secagg, centre.control):
            shutil.rmtree(path, ignore_errors=True)
            self._group.erase(path)
        for name in ("server.toml", "gateway.sock"):
            (centre.path / name).unlink(missing_ok=True)
            self._group.erase(centre.path / name)
        config = ServerConfig(
            addresses=(address,),
            enrolment=EnrolmentConfig(approval="automatic"),
            gateway=GatewayConfig(listen=(address,)),
            control=ControlConfig(listen=f"{supervisor.HOST}:0"),
        )
        with revision_lock(self.home, REVISION):
            init_home(centre, config, roster_authority=None)
        if not centre.runs.exists():
            centre.runs.symlink_to(os.path.relpath(self.runs, centre.path))
        with contextlib.closing(Registrar(centre)) as registrar:
            stop_unfinished(registrar.registry.store, "fl up ended", now_s=time.time())
            return {name: join_tokens.invite(registrar.enrolment, name) for name in names}

    def _start_site(self, name: str, number: int, token: JoinToken) -> None:
        """Start a site that, as in a deployment, gets only a join token, generates its own keys and enrols."""
        home = self._site_home(name)
        home.mkdir(mode=0o700, parents=True, exist_ok=True)
        # The egress log goes with the privacy ledger in secagg, or the new site would report a rolled-back ledger.
        identity = ("keys", "secagg", "egress", "certificates", "joining")
        for earlier in (*identity, "studies", "outbox", "serving", "models"):
            shutil.rmtree(home / earlier, ignore_errors=True)
        if not _has_own_files(home / "data"):
            shutil.rmtree(home / "data", ignore_errors=True)
            (home / _PARTITION_FILES).unlink(missing_ok=True)
        opt_ins.open_site(home / "policy.toml")
        opt_ins.allow_serving(home / "policy.toml", self.config.serve_keys, self.config.serve_models)
        opt_ins.allow_analyses(home / "policy.toml", self.config.analyses)
        for secret in ("keys", "certificates", "joining", "secagg/identity.key", "join.token"):
            self._group.erase(home / secret)
        facts: dict[str, Any] = {
            "id": name,
            "gateways": list(token.gateways),
            "partition_id": number,
            "num_partitions": self.config.sites,
            "public_seeds": True,  # so that a simulation reproduces its runs
            "code_variables": ["*"],  # as its code is not confined
            "threads": max(1, portable.cpu_count() // self.config.sites),
            "serving": {"address": self._reserve_model_server(name)},
        }
        if self.config.data and self.config.data.sites:
            site = self.config.data.sites[number]
            facts |= {"partition_id": site.partition_id, "num_partitions": site.num_partitions}
            if site.data_dir:
                facts |= {"data_dir": str(site.data_dir), "task": to_dict(site.task)}
        if self._has_shards:
            (home / "data").mkdir()
            facts["data_dir"] = _PARTITION
        if self.config.node_config:
            facts["node_config"] = dict(self.config.node_config)
        write_atomic(home / "site.toml", tomli_w.dumps(facts))
        write_atomic(home / "join.token", token.encode(), mode=0o600)
        argv = python("fl.cli", "site", "run", "--home", str(home), "--token", f"@{home}/join.token")
        self._group.start(
            name, fork_server.forked_command(argv), env=os.environ, log=home / "site.log", restart=Restart()
        )

    @deferred_interrupts()
    def _wait_for_sites_to_exit(self, names: list[str]) -> None:
        """Wait for the processes of any site that was killed because it stopped too slowly.

        They are in the site's own group, whose watchdog ends them and holds the site's lock until then.
        """
        deadline = time.monotonic() + GRACE_S
        for name in names:
            lock = Lock(self._site_home(name) / "lock")
            with contextlib.suppress(StorageError):  # a site that never started has no directory
                while lock.is_held():
                    if time.monotonic() > deadline:
                        self._say(f"some processes of {name} are still stopping; wait for them before you start again")
                        break
                    time.sleep(TICK_S)

    def _reserve_model_server(self, name: str) -> str:
        """Return a distinct address for a site's model server."""
        taken = {server["url"] for server in self.model_servers.values()}
        while (url := f"http://{supervisor.HOST}:{ports.free_port(reserve=True)}") in taken:
            pass
        self.model_servers[name] = {"url": url, "token_file": str(self._site_home(name) / "keys" / "serving.token")}
        return url.removeprefix("http://")

    def _remove_earlier_sites(self, registrar: Registrar) -> bool:
        flower_nodes.unregister_unknown(registrar.registry, self.control)
        return True

    def _all_online(self, names: list[str]) -> bool:
        nodes = {node.name: node for node in self.control.nodes()}
        self.sites = {name: nodes[name].node_id for name in names if name in nodes}
        return len(self.sites) == len(names) and all(nodes[name].status == "online" for name in names)

    def _wait(self, until: Callable[[], bool], what: str, tick_s: float = TICK_S) -> None:
        supervisor.wait(self._group, until, what, self._say, tick_s)

    def _site_home(self, name: str) -> Path:
        return self.home / "sites" / name


def _files_below(directory: Path) -> list[str]:
    """List a directory's files, without hidden ones such as a file manager's."""
    return [str(path.relative_to(directory)) for path in directory.rglob("[!.]*") if path.is_file()]


def _has_own_files(data: Path) -> bool:
    """Whether a site's ``data/`` has files that are not of the partition that an earlier start wrote."""
    if not (data.is_dir() and any(data.iterdir())):
        return False
    with contextlib.suppress(OSError, ValueError):  # a start may have ended before it listed them
        return not set(_files_below(data)) <= set(json.loads(data.with_name(_PARTITION_FILES).read_bytes()))
    try:
        return read_toml(data.with_name("site.toml")).get("data_dir") not in (_PARTITION, str(data))
    except ConfigError:
        return True
