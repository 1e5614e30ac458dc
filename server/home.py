"""The layout of the centre's state directory (``--home``), through which all components find their files.

::

    server.toml      the settings (``server.settings``)
    ca/              the keys of the certificate authority (``server.registry.ca``)
    gateway/         the gateway's key and certificate
    store.db         sites, certificates, tokens, counters (``server.store``)
    store-0005.db    the store as it was before its migration from that revision
    secagg/          the roster and the centre's secure aggregation keys (``server.registry.roster``)
    superlink/       Flower's database and logs, and ``reach.json`` with SuperLink's address while it runs
    control/         the control plane's certificate and log
    control.json     the control plane's address while it runs
    run-logs/        after a restore, the logs of the runs whose journals were not in the backup
    runs/, models/   one journal per run; promoted models, deleted runs' models, released artifacts, uploaded weights
    erasures.json    the erased models, for a restore (``server.backup.erasures``)
    gateway.sock     the gateway's socket for local processes
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import os
import socket
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fl import config as configs
from fl.errors import ConfigError, UnreachableError
from fl.system.files import write_atomic
from fl.system.machine.portable import socket_name
from server.settings.server import ServerConfig
from server.store.migrations import settings as stored_settings

if TYPE_CHECKING:
    from fl.flower.wire.control import Control
    from server.store import Store

DEFAULT = Path(".fedfleet/server")
VARIABLE = "FEDFLEET_SERVER_HOME"
FEDERATION = "federation.json"
"""The connection details of a running centre; ``fl up`` writes them next to the centre's state directory."""

_STANDBY_TICK_S = 1.5


@dataclasses.dataclass(frozen=True, slots=True)
class Home:
    """Paths in the centre's state directory, and access to its configuration, store and SuperLink."""

    path: Path

    @property
    def is_local_federation(self) -> bool:
        """Whether this is the centre of a running ``fl up``."""
        return (self.path.resolve().parent / FEDERATION).exists()

    @property
    def root(self) -> Path:
        """The directory that ``$STATE_DIR`` stands for: this one, or that of the ``fl up`` that it is part of."""
        path = Path(os.path.abspath(self.path))
        is_local = self.runs.is_symlink() and self.runs.resolve() == path.resolve().parent / self.runs.name
        return path.parent if is_local and not path.is_symlink() else path

    @property
    def config_file(self) -> Path:
        """``server.toml``."""
        return self.path / "server.toml"

    @property
    def ca(self) -> Path:
        """Directory of the certificate authority."""
        return self.path / "ca"

    @property
    def gateway(self) -> Path:
        """Directory of the gateway's key and certificate."""
        return self.path / "gateway"

    @property
    def store(self) -> Path:
        """The SQLite store."""
        return self.path / "store.db"

    @property
    def secagg(self) -> Path:
        """Directory of the centre's secure aggregation state."""
        return self.path / "secagg"

    @property
    def superlink(self) -> Path:
        """Directory of Flower's SuperLink."""
        return self.path / "superlink"

    @property
    def superlink_database(self) -> Path:
        """SuperLink's SQLite file."""
        return self.superlink / "state.db"

    @property
    def run_folders(self) -> Path:
        """Directory of symbolic links to the output folders of Flower app runs, named by Flower run ID."""
        return self.superlink / "runs"

    @property
    def control(self) -> Path:
        """Directory of the control plane's key, certificate and log."""
        return self.path / "control"

    @property
    def runs(self) -> Path:
        """Directory of the runs' journals."""
        return self.path / "runs"

    @property
    def retained_code(self) -> Path:
        return self.models / "code"

    @property
    def restored_logs(self) -> Path:
        """Directory of the run logs that were restored without their journals, with one subdirectory per run."""
        return self.path / "run-logs"

    @property
    def models(self) -> Path:
        """Directory of the models that have had an alias, or whose run was deleted."""
        return self.path / "models"

    @property
    def artifacts(self) -> Path:
        """Directory of the released ONNX files, with one subdirectory per project."""
        return self.models / "releases"

    @property
    def backup_lock(self) -> Path:
        """The lock that a backup holds, during which no deleted run's files are removed."""
        return self.path / "backup.lock"

    def manages(self, path: Path) -> bool:
        """Return whether a path is in a journal or in the registry's directory."""
        return any(path.resolve().is_relative_to(folder.resolve()) for folder in (self.runs, self.models))

    def artifact(self, project: str, digest: str) -> Path:
        """Return the path of a released ONNX file."""
        return self.artifacts / project / f"{digest}.onnx"

    @property
    def starting(self) -> Path:
        """Exists until SuperLink and the gateway are ready. The control plane does not listen before that."""
        return self.superlink / "starting"

    @property
    def standby(self) -> Path:
        """A file that exists while SuperLink is stopped for lack of runs; see ``server.processes.standby``."""
        return self.superlink / "standby"

    def interval_s(self, active_s: float) -> float:
        """Return the interval of a periodic check, which is longer in standby."""
        return max(active_s, _STANDBY_TICK_S) if self.standby.exists() else active_s

    @property
    def socket(self) -> Path:
        """The gateway's Unix socket."""
        return self.path / "gateway.sock"

    def config(self) -> ServerConfig:
        """Load ``server.toml``.

        Raises:
            ConfigError: If the state directory is not initialised, or a key or value is invalid.
        """
        if not self.config_file.exists():
            missing = "" if self.path.exists() else ": no such directory"
            raise ConfigError(
                f"{self.path} is not a centre's state directory{missing}",
                hint="create one with fl server init, or select one with --home",
                code="no_state_directory",
            )
        return configs.load(ServerConfig, stored_settings.upgraded(configs.read_toml(self.config_file)))

    def write_config(self, config: ServerConfig) -> None:
        """Write ``server.toml``."""
        import tomli_w

        tables, defaults = configs.to_dict(config), configs.to_dict(ServerConfig(addresses=config.addresses))
        write_atomic(self.config_file, tomli_w.dumps(_written(tables, defaults)))

    def relative(self, file: Path) -> str:
        """Return a path as it is stored: relative to this directory if it is inside, and otherwise absolute."""
        file, root = file.resolve(), self.path.resolve()
        return str(file.relative_to(root) if file.is_relative_to(root) else file)

    def write_reach(self, address: str, ca: Path) -> None:
        """Record SuperLink's address and CA, for the gateway and for commands that register and unregister nodes."""
        facts = {"address": address, "ca": self.relative(ca)}
        write_atomic(self.superlink / "reach.json", json.dumps(facts), mode=0o600)

    def open_store(self, config: ServerConfig | None = None, *, as_is: bool = False) -> Store:
        """Open the store: SQLite in this directory, or the configured PostgreSQL database.

        Args:
            config: The configuration, if it is already loaded or not written yet.
            as_is: Do not migrate the store; see ``Store``.

        Raises:
            BusyError: If the store needs a migration while a centre of another revision is running.
            ConfigError: If the state directory is not initialised, or the store's URL is invalid.
            StorageError: If the store cannot be opened.
        """
        from server.store import Store
        from server.store.backends import select_backend

        backend = select_backend(self.store, (config or self.config()).store.url_file)
        directories = dict.fromkeys((path := self.path.resolve(), Home(path).root))
        return Store(backend, as_is=as_is, directories=list(directories))

    def connect(self) -> Control:
        """Return a Control API client for this centre's SuperLink.

        Raises:
            UnreachableError: If no SuperLink was started from this state directory.
        """
        from fl.flower.wire.control import Control

        return Control(*self.reach())

    def reach(self) -> tuple[str, Path]:
        """Return the address of this centre's SuperLink and the path of its CA certificate.

        Raises:
            UnreachableError: If no SuperLink was started from this state directory.
        """
        try:
            facts: dict[str, Any] = json.loads((self.superlink / "reach.json").read_text())
        except FileNotFoundError as err:
            raise UnreachableError(f"no SuperLink is running in {self.path}") from err
        return facts["address"], self.path.resolve() / facts["ca"]

    def notify_gateway(self) -> None:
        """Notify the gateway, if it is running, of a registry change, so that a revoked site's open calls end."""
        with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as link:
            link.settimeout(2.0)
            with socket_name(self.socket) as name:
                link.connect(name)
            link.sendall(b'{"changed": true}\n')


def choose(option: Path | None) -> Home:
    """Choose the state directory: the option, else ``FEDFLEET_SERVER_HOME``, else ``./.fedfleet/server``."""
    return Home(option or Path(os.environ.get(VARIABLE) or DEFAULT))


def _written(tables: dict[str, Any], defaults: dict[str, Any]) -> dict[str, Any]:
    """Select the settings to write: those that differ from the defaults, and a few that are always shown."""
    shown = {"addresses": tables["addresses"], "enrolment": {}, "gateway": {}}
    for name in ("enrolment", "gateway"):
        for key, value in tables[name].items():
            if value != defaults[name].get(key) or key in ("approval", "certificate_days", "listen"):
                shown[name][key] = value
    for name in ("control", "store", "apps", "access", "oidc", "prices", "projects", "retention"):
        if tables.get(name) and tables[name] != defaults.get(name):
            shown[name] = {key: value for key, value in tables[name].items() if value is not None}
    if tables["notify"]:
        shown["notify"] = tables["notify"]
    return shown
