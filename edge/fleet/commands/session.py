"""The context of one ``fl fleet`` command: fleet file, desired states, state directory and host connections."""

from __future__ import annotations

import contextlib
import dataclasses
import importlib.util
from collections.abc import Iterator, Sequence
from pathlib import Path

from edge.fleet import cluster_versions
from edge.fleet.config import Fleet
from edge.fleet.config.proxy_config import read_credentials
from edge.fleet.config.site_config import Site
from edge.fleet.connections import COMMAND, Connections
from edge.fleet.desired_state import DesiredState, wanted
from edge.fleet.inventory import hosts, write_ssh_config
from edge.fleet.rollout.state import Store
from edge.fleet.rollout.waves import select_sites
from fl.config.yaml import read_yaml
from fl.errors import InputError
from fl.system.installation import installing

HOME = Path(".fedfleet/fleet")


@dataclasses.dataclass(frozen=True, slots=True)
class Session:
    """An opened fleet and the sites selected in it."""

    fleet: Fleet
    wanted: dict[str, DesiredState]
    """Desired state of the selected sites."""
    store: Store
    worker: Sequence[str] = COMMAND
    """The worker's command line."""

    @property
    def sites(self) -> list[Site]:
        """The selected sites."""
        return [site for site in self.fleet.sites if site.id in self.wanted]

    def check_proxy_credentials(self) -> None:
        """Raise ``ConfigError`` if the ``proxy.credentials_file`` of a selected site cannot be used."""
        for file in {site.proxy.credentials_file for site in self.sites if site.proxy.url != ""}:
            if file is not None:
                read_credentials(file)

    def warn_of_versions(self) -> None:
        versions = [
            (desired.site.distro, cluster_versions.desired_version(desired)) for desired in self.wanted.values()
        ]
        cluster_versions.warn_of_unsupported(versions)

    @contextlib.contextmanager
    def connect(self, *, executes: bool, hold: Sequence[int] = ()) -> Iterator[Connections]:
        """Start the worker, which connects to each selected host on first use.

        Raises:
            InputError: If pyinfra is not installed.
        """
        if importlib.util.find_spec("pyinfra") is None:
            raise InputError("fl fleet needs pyinfra", hint=installing.command("edge"))
        config = write_ssh_config(self.fleet, self.store.directory)
        data = hosts(self.fleet, self.wanted, config)
        timeout_s = max(site.ssh.connect_timeout_s for site in self.sites)
        with Connections(
            data,
            log=self.store.log,
            executes=executes,
            connect_timeout_s=timeout_s,
            command=self.worker,
            hold=hold,
        ) as connections:
            yield connections


def open_fleet(
    file: Path,
    *,
    home: Path | None = None,
    names: Sequence[str] = (),
    labels: Sequence[str] = (),
) -> Session:
    """Read a fleet file and its bundle.

    Args:
        file: The fleet file.
        home: State directory for fleets; the default is ``.fedfleet/fleet``.
        names: Ids of the sites to select. Without names and labels, all sites are selected.
        labels: Labels of the sites to select, as ``key=value``.

    Raises:
        InputError: If file, bundle or options cannot be used.
    """
    fleet = Fleet.from_dict(read_yaml(file), beside=file.resolve().parent)
    for name in names:
        fleet.site(name)
    selected = {site.id for site in select_sites(fleet.sites, names, labels)}
    store = Store((home or HOME).resolve(), fleet.fleet.name)
    store.create()
    return Session(fleet, {name: desired for name, desired in wanted(fleet).items() if name in selected}, store)
