"""Writes the directories of ``fl server site invite --cluster``: a join token with all that its site needs.

A token cannot be retrieved again, and replaces the site's earlier one. The input is therefore checked for all sites,
and the directory is shown to be writable, before the first token is created. No directory is left incomplete.
"""

from __future__ import annotations

import importlib.metadata
import os
import shlex
import tempfile
from collections.abc import Callable, Collection, Sequence
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import jinja2

from fl.config import charts, names, unknown
from fl.config.yaml import dump_yaml, read_yaml
from fl.errors import ConfigError, StorageError
from fl.link.token import JoinToken
from fl.secagg.identity import fingerprint
from fl.secagg.roster import iso
from fl.system.files import write_atomic
from fl.system.files.file_errors import writing
from fl.system.network.loopback import is_loopback
from server.commands.invitation import containers, values
from server.commands.invitation.clusters import CLUSTERS

_CHART = "fl-site"
_NAMESPACE = "fl-system"
_KINDS = (*CLUSTERS, *containers.ENGINES, "none")


class Invitations:
    """The checked options of one command.

    Raises:
        ConfigError: If an option is invalid, or an invitation's directory exists.
    """

    def __init__(
        self,
        sites: Sequence[str],
        *,
        kind: str,
        value_files: Sequence[Path],
        namespace: str | None,
        parent: Path,
        is_rejoining: bool,
    ) -> None:
        if kind not in _KINDS:
            raise unknown("cluster", kind, _KINDS)
        self.sites = sites
        self._kind = kind
        self._cluster = CLUSTERS.get(kind)
        self._engine = containers.ENGINES.get(kind)
        self._namespace_pattern = _NAMESPACE if namespace is None else namespace
        self._parent = parent
        self.is_rejoining = is_rejoining
        if kind == "none" and (value_files or namespace is not None):
            raise ConfigError("--values and --namespace do not apply to --cluster none", hint="leave them out")
        if self._engine and namespace is not None:
            raise ConfigError(f"--namespace does not apply to --cluster {kind}", hint="leave it out")
        self._operator_values = values.read(value_files, charts.directory(_CHART))
        self._version = importlib.metadata.version("fedfleet")
        self._containers: dict[str, containers.Container] = {}
        for site in sites:
            self._check_site(site)
            if self._engine:
                chart = charts.directory(_CHART)
                self._containers[site] = containers.describe(site, self._version, self._operator_values, chart)

    @property
    def unset_images(self) -> list[str]:
        """The keys of the images that keep the chart's default, which no registry has."""
        given = dict(values.flatten(self._operator_values))
        needed = []
        if self._cluster:
            needed.append("image")
        if self._cluster or self._engine:
            needed.append("tasks.image")
        return [key for key in needed if f"{key}.repository" not in given]

    def warnings(self, gateways: Sequence[str]) -> list[str]:
        """Return what the operator should correct before sending the invitations."""
        warnings = []
        if self.unset_images:
            unset = "the image in compose.yaml" if self._engine else " and ".join(self.unset_images)
            warnings.append(f"a new site's owner must set {unset}; or pass --values with the file from fl fleet images")
        if self._engine is None:
            return warnings
        if ignored := containers.ignored_keys(self._operator_values):
            warnings.append(f"these values apply only to Kubernetes, and are ignored: {', '.join(ignored)}")
        hosts = [urlsplit(f"//{address}").hostname or "" for address in gateways]
        if all(map(is_loopback, hosts)):
            warnings.append("a container cannot reach a gateway on loopback; add another to addresses in server.toml")
        return warnings

    def directory(self, site: str) -> Path:
        """Return the path of a site's invitation."""
        return self._parent / f"invitation-{site}"

    def check_against(self, existing: Collection[str]) -> None:
        """Raise ``ConfigError`` if a centre with these sites would refuse one of the invitations."""
        for site in self.sites:
            if self.is_rejoining and site not in existing:
                raise ConfigError(f"there is no site {site}", hint="use fl server site invite")
            if not self.is_rejoining and site in existing:
                raise ConfigError(f"site {site} already exists", hint="use fl server site rejoin")

    def write(self, site: str, create_token: Callable[[str], JoinToken]) -> JoinToken:
        """Create a site's token, and write its invitation.

        Raises:
            StorageError: If the directory cannot be written.
        """
        target = self.directory(site)
        with writing(target):
            self._parent.mkdir(parents=True, exist_ok=True)
            staging = tempfile.TemporaryDirectory(prefix=".invitation-", dir=self._parent)
        with staging as name:
            staged = Path(name)
            chart = charts.package(_CHART, staged).name if self._cluster else ""
            token = create_token(site)
            try:
                write_atomic(staged / "token", token.encode() + "\n", mode=0o600)
                for file, text in self._render(token, chart).items():
                    write_atomic(staged / file, text)
                with writing(target):
                    staged.rename(target)
            except StorageError as err:
                raise StorageError(err.message, hint=f"the token of {site} is lost; use fl server site rejoin") from err
        return token

    def _check_site(self, site: str) -> None:
        names.SITE.check(site)
        if sum(other.lower() == site.lower() for other in self.sites) > 1:  # some file systems ignore case
            raise ConfigError(f"{site} is given twice", hint="name each site once")
        if self._cluster and not site[-1].isalnum():
            raise ConfigError(f"{site} is not valid as a Kubernetes label", hint="end the id with a letter or digit")
        names.KUBERNETES.check(self._namespace(site), key="--namespace")
        if os.path.lexists(self.directory(site)):
            raise ConfigError(f"{self.directory(site)} already exists", hint="choose another directory with --out")

    def _namespace(self, site: str) -> str:
        return self._namespace_pattern.replace("{site}", site)

    def _render(self, token: JoinToken, chart: str) -> dict[str, str]:
        """Return the text files by name. None has the token's secret."""
        templates = jinja2.Environment(  # noqa: S701 - not HTML
            loader=jinja2.FileSystemLoader(Path(__file__).parent),
            undefined=jinja2.StrictUndefined,
            trim_blocks=True,
            keep_trailing_newline=True,
        )
        templates.filters["quote"] = shlex.quote
        namespace = self._namespace(token.site)
        reinvite = f"fl server site rejoin {token.site} --cluster {self._kind}"
        if namespace != _NAMESPACE:
            reinvite += f" --namespace {namespace}"
        if self._operator_values:
            reinvite += " --values FILE"
        context = {
            "token": token,
            "expires": iso(token.expires_s),
            "roster_key": fingerprint(token.roster_authority),
            "reinvite": reinvite,
            "is_rejoining": self.is_rejoining,
            "version": self._version,
            "cluster": self._cluster,
            "engine": self._engine,
            "namespace": namespace,
            "chart": chart,
            "operator_values": list(values.flatten(self._operator_values)),
            "unset_images": self.unset_images,
        }
        files = ["README.txt"]
        if self._cluster:
            files += ["install.sh", "fl-site.yaml"]
        if self._engine:
            files += ["compose.yaml", "site.toml"]
            context["container"] = self._containers[token.site]
        texts = {file: templates.get_template(f"{file}.jinja").render(context) for file in files}
        if self._kind == "podman":
            unit = f"{self._containers[token.site].project}.service"
            texts[unit] = templates.get_template("podman.service.jinja").render(context)
        if self._cluster:
            header = "# From the centre's operator; see README.txt. Put your own values into fl-site.yaml.\n"
            texts["values.yaml"] = header + dump_yaml(self._chart_values(token))
        return texts

    def _chart_values(self, token: JoinToken) -> dict[str, Any]:
        preset = read_yaml(charts.directory(_CHART) / "presets" / f"values-{self._kind}.yaml")
        of_site: dict[str, Any] = {
            "site": {"id": token.site},
            "gateway": {"addresses": list(token.gateways)},
            "enrolment": {"revision": token.id},  # by which install.sh recognises the release that it installed
        }
        namespace = self._namespace(token.site)
        if namespace != _NAMESPACE:
            of_site["tasks"] = {"namespace": {"name": f"{namespace}-tasks"}}
        return values.merge(values.merge(preset, self._operator_values), of_site)
