"""The rollout's client for the centre. It runs the centre's ``fl`` command, locally or through SSH."""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
import json
import shlex
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Protocol

from edge.fleet import remembered, smoke
from edge.fleet.config import CentreSection
from fl.errors import UnreachableError
from fl.protocol import handshake

ONLINE_S = 150.0
"""A site seen within this time counts as online, because a link contacts the centre at least once a minute."""


@dataclasses.dataclass(frozen=True, slots=True)
class CentreSiteStatus:
    """A site's status at the centre."""

    is_online: bool
    version: str
    """The site's fedfleet version; empty if it has not reported one."""
    is_waiting: bool = False
    """Whether the site has requested to join and is waiting for approval."""
    fingerprint: str = ""
    """Fingerprint of the keys in the join request."""
    is_revoked: bool = False
    has_expired: bool = False
    """Whether the site is still a member, but its newest certificate has expired."""
    needs_upgrade: bool = False
    """Whether the site has a lower revision than the centre, and so gets no request."""


class Centre(Protocol):
    """The operations that a rollout needs from the centre.

    Each raises ``UnreachableError`` if the centre does not respond or rejects the request.
    """

    def version(self) -> str:
        """Return the centre's fedfleet version. A centre with another revision than this program's is refused."""

    def open_rounds(self) -> Mapping[str, int]:
        """Return the open round of each run. Runs that are between rounds, or await no reply, are omitted."""

    def sites(self) -> Mapping[str, CentreSiteStatus]:
        """Return all registered sites."""

    def join_token(self, site: str) -> str:
        """Create a single-use join token for a site."""

    def smoke(self, run_file: Path, sites: Sequence[str], timeout_s: float) -> str:
        """Start a run on these sites and wait. Return an empty string if it completed, otherwise the reason.

        Raises:
            ConfigError: If the run file cannot be used.
        """


class CentreCommand:
    """Implements ``Centre`` by running the centre's ``fl`` command.

    Args:
        config: The fleet file's ``centre``.
    """

    def __init__(self, config: CentreSection) -> None:
        self._config = config

    def version(self) -> str:
        """See ``Centre``."""
        # With a remembered centre, fl --version describes only this machine.
        if remembered.is_used(self._config):
            return str(self.describe()["version"])
        return str(_of_same_revision(self._run(["--version", "--json"], home=False))["fedfleet"])

    def authorities(self) -> str:
        """Return the centre's CA certificates in PEM format."""
        return "".join(entry["pem"] for entry in self.describe()["authorities"])

    def open_rounds(self) -> Mapping[str, int]:
        """See ``Centre``."""
        found = {}
        for run in self._run(["run", "list", "--json"]):
            if run["status"] != "running":
                continue
            shown = self._run(["run", "show", run["id"], "--json"])
            if self._is_stalled(shown.get("row", {}).get("waits")):
                continue
            rounds = shown.get("rounds") or []
            # A user's Flower app reports no rounds, so assume that one is open for as long as it runs.
            if not rounds or rounds[-1]["state"] not in ("committed", "done"):
                found[str(run["id"])] = int(rounds[-1]["round"]) if rounds else 0
        return found

    def _is_stalled(self, waits: Mapping[str, Any] | None) -> bool:
        """Return whether a run awaits no reply that can come. It may wait for this very rollout."""
        if not waits or not waits["is_held_up"]:
            return False
        if not waits["asked"]:
            return True
        return set(waits["sites"]) <= {name for name, status in self.sites().items() if status.needs_upgrade}

    def sites(self) -> Mapping[str, CentreSiteStatus]:
        """See ``Centre``."""
        now = datetime.datetime.now(datetime.UTC)
        return {entry["site"]: _site_status(entry, now) for entry in self._run(["server", "site", "list", "--json"])}

    def join_token(self, site: str) -> str:
        """See ``Centre``."""
        known = self.sites()
        args = ["server", "site", "rejoin" if site in known else "invite", site, "--json"]
        return str(self._run(args)["token"])

    def smoke(self, run_file: Path, sites: Sequence[str], timeout_s: float) -> str:
        """See ``Centre``."""
        text = smoke.text_for(run_file, sites)
        try:
            # Pass the run file on standard input, because the command may run on another machine.
            result = self._run(["run", "start", "/dev/stdin", "--json"], timeout_s=timeout_s, stdin=text)
        except UnreachableError as error:
            return error.message
        return "" if result["status"] == "completed" else f"run {result['run']} {result['status']}"

    def describe(self) -> Any:
        return _of_same_revision(self._run(["server", "show", "--json"]))

    def _run(self, args: Sequence[str], *, home: bool = True, timeout_s: float | None = None, stdin: str = "") -> Any:
        home_args = ["--home", self._config.home] if home and self._config.home else []
        argv = [*self._config.command, *args, *home_args]
        command = " ".join(argv)
        timeout_s = self._config.timeout_s if timeout_s is None else timeout_s
        try:
            # The output can contain a join token, so it is kept in memory and never logged.
            done = subprocess.run(argv, capture_output=True, text=True, timeout=timeout_s, input=stdin, check=False)
        except subprocess.TimeoutExpired as error:
            raise UnreachableError(f"the centre did not respond within {timeout_s:g} s to {command}") from error
        except OSError as error:
            raise UnreachableError(
                f"cannot run {argv[0]}: {error.strerror}", hint="check centre.command in the fleet file"
            ) from error
        try:
            reply = json.loads(done.stdout)
        except ValueError:
            reply = None
        if done.returncode != 0 or reply is None:
            raise UnreachableError(f"{command} failed at the centre: {_failure(done)}")
        return reply


def _of_same_revision(facts: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the centre's description of itself, unless the handshake refuses it."""
    revision = facts.get("revision", handshake.UNSTATED_REVISION)
    if revision != handshake.REVISION:
        step = "upgrade the centre first" if revision < handshake.REVISION else "upgrade this fl"
        raise UnreachableError(f"the centre has revision {revision}, but this fl has {handshake.REVISION}: {step}")
    return facts


def _failure(done: subprocess.CompletedProcess[str]) -> str:
    """Return the cause of a failed command. A failed run prints two JSON documents: its outcome, then the error."""
    with contextlib.suppress(ValueError, TypeError, KeyError):
        last_document = done.stdout[done.stdout.rfind("\n{") + 1 :]
        return str(json.loads(last_document)["error"])
    return (done.stderr.strip().splitlines() or ["no output"])[-1]


def _site_status(entry: Mapping[str, Any], now: datetime.datetime) -> CentreSiteStatus:
    online = False
    if entry.get("seen") and entry.get("state") == "active":
        seen = datetime.datetime.fromisoformat(str(entry["seen"]).replace("Z", "+00:00"))
        online = (now - seen).total_seconds() < ONLINE_S
    expires, is_member = entry.get("certificate_expires"), entry.get("state") in ("active", "quarantined")
    has_expired = is_member and expires is not None and datetime.datetime.fromisoformat(expires) < now
    return CentreSiteStatus(
        online and not has_expired,
        str(entry.get("release") or ""),
        is_waiting=bool(entry.get("waiting")),
        fingerprint=str(entry.get("fingerprint") or ""),
        is_revoked=entry.get("state") == "revoked",
        has_expired=has_expired,
        needs_upgrade=bool(entry.get("needs_upgrade")),
    )


def approval_command(config: CentreSection, site: str, fingerprint: str) -> str:
    """Return the command that approves a site's join request."""
    home = ["--home", config.home] if config.home else []
    return shlex.join([*config.command, "server", "site", "approve", site, "--fingerprint", fingerprint, *home])
