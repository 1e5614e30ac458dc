"""Examines the hosts of ``fl init fleet`` without changing them.

The stages are: fetch the host keys, have them compared, log in with OpenSSH, and collect facts through the rollout's
own worker, which proves the SSH settings. A host that fails leaves the later stages, and all are reported at the end.
"""

from __future__ import annotations

import concurrent.futures
import dataclasses
import sys
import tempfile
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import TypeVar

from edge.fleet import inventory, ssh_settings
from edge.fleet.config.site_config import Site
from edge.fleet.connections import Connections
from edge.fleet.init import detection, openssh
from edge.fleet.init.host_list import Entry
from edge.fleet.init.openssh import Contact
from fl import console
from fl.errors import ConfigError, InputError, ProcessError, SitesError, UnreachableError
from fl.system.text import counted, join_names

PARALLEL = 50
PARALLEL_AT_ONE_SSHD = 8
"""By default, sshd drops connections while ten others have not logged in yet."""

T = TypeVar("T")


def known_hosts(contacts: Iterable[Contact]) -> str:
    """Return a known_hosts file with the one key of each host that was compared."""
    return "".join(dict.fromkeys(f"{contact.host_key.line}\n" for contact in contacts))


class HostSurvey:
    """The stages, and the problems that they have found."""

    def __init__(self, entries: Sequence[Entry]) -> None:
        self._entries = entries
        self._problems: dict[Entry, str] = {}
        self._parallel = PARALLEL

    def connect(self, fingerprints: Sequence[str]) -> list[Contact]:
        """Return the hosts whose key is trusted, and that have accepted a login."""
        first_hops = self._for_each("reading the SSH settings of", openssh.first_hop, self._entries)
        if len(set(first_hops.values())) < len(first_hops):
            self._parallel = PARALLEL_AT_ONE_SSHD
        contacts = self._for_each("fetching the keys of", openssh.contact, first_hops)
        self._check_duplicates(contacts.values())
        unknown = [contact for contact in contacts.values() if self._needs_comparison(contact, fingerprints)]
        if unknown:
            self.raise_problems()  # so that the operator compares the keys only once
            _confirm(unknown)
        logins = self._for_each("logging in to", lambda entry: openssh.log_in(contacts[entry]), contacts)
        return list(logins.values())

    def collect(
        self, contacts: Sequence[Contact], kubeconfigs: Sequence[str], directories: Sequence[str]
    ) -> dict[Entry, detection.Answers]:
        """Return the facts of each host."""
        if not contacts:
            return {}
        by_name = {f"host-{number}": contact for number, contact in enumerate(contacts)}
        arguments = {"kubectls": [detection.kubectl(path) for path in kubeconfigs], "directories": directories}
        facts = {}
        with tempfile.TemporaryDirectory() as folder, console.busy(f"examining {counted(len(contacts), 'host')}"):
            log = Path(folder, "worker.log")
            try:
                with Connections(_inventory(by_name, Path(folder)), log=log, executes=False) as worker:
                    answers = list(
                        worker.each(by_name, "detect", parallel=self._parallel, arguments=lambda _: arguments)
                    )
            except ProcessError as err:  # its hint names the log, which is about to be deleted
                raise ProcessError(err.message, hint=" ".join(log.read_text(errors="replace").split()[-40:])) from err
        for answer in answers:
            contact = by_name[answer.site]
            if answer.ok:
                facts[contact.entry] = answer.result
            else:
                fix = "a jump host needs a default key or ssh-agent, and a line in ~/.ssh/known_hosts"
                self.reject(contact.entry, answer.error, fix if contact.ssh.jump else None)
        return facts

    def reject(self, entry: Entry, cause: str, fix: str | None) -> None:
        """Record a host's problem."""
        self._problems[entry] = f"{cause}; fix: {fix}" if fix else cause

    def raise_problems(self) -> None:
        """Print a line for each host that has a problem, and raise ``SitesError`` if there are any."""
        failed = [entry for entry in self._entries if entry in self._problems]
        for entry in failed:
            console.say(f"{entry.label}: {self._problems[entry]}")
        if failed:
            raise SitesError(
                f"{len(failed)} of {counted(len(self._entries), 'host')} cannot be used, so nothing was written: "
                + join_names([entry.label for entry in failed], 5),
                hint="fix the problems above or leave those hosts out, and repeat the command",
            )

    def _for_each(self, activity: str, action: Callable[[Entry], T], entries: Iterable[Entry]) -> dict[Entry, T]:
        pool = concurrent.futures.ThreadPoolExecutor(self._parallel)
        futures = {entry: pool.submit(action, entry) for entry in entries if entry not in self._problems}
        results = {}
        try:
            with console.busy(f"{activity} {counted(len(futures), 'host')}"):
                for entry, future in futures.items():
                    try:
                        results[entry] = future.result()
                    except (ConfigError, UnreachableError) as err:
                        self.reject(entry, err.message, err.hint)
        finally:
            pool.shutdown(cancel_futures=True)
        return results

    def _check_duplicates(self, contacts: Iterable[Contact]) -> None:
        by_address: dict[str, Contact] = {}
        for contact in contacts:
            first = by_address.setdefault(contact.host_key.name, contact)
            if first.host_key != contact.host_key:
                self.reject(contact.entry, f"{first.entry.label} has the same address", "put it in another fleet")
            elif first is not contact and not (first.entry.id and contact.entry.id):
                self.reject(
                    contact.entry, f"it is the same host as {first.entry.label}", "remove one, or give both IDs"
                )

    def _needs_comparison(self, contact: Contact, fingerprints: Sequence[str]) -> bool:
        """Return whether nothing is known about a host's key. A key that contradicts what is known is rejected."""
        key = contact.host_key
        entry = contact.entry
        expected = [entry.fingerprint] if entry.fingerprint else fingerprints
        if key.fingerprint in expected or (not expected and key.key in contact.known_keys):
            return False
        if not expected and not contact.known_keys:
            return True
        source = "the fingerprints given" if expected else "your known_hosts"
        cause = f"it presents {key.fingerprint}, which differs from {source}"
        self.reject(entry, cause, f"run {_fingerprint_command(contact)} on the host, and pass that as --fingerprint")
        return False


def _fingerprint_command(contact: Contact) -> str:
    kind = contact.host_key.kind.removeprefix("ssh-").partition("-")[0]
    return f"ssh-keygen -lf /etc/ssh/ssh_host_{kind}_key.pub"


def _confirm(contacts: Sequence[Contact]) -> None:
    width = max(len(contact.entry.label) for contact in contacts)
    for command in dict.fromkeys(map(_fingerprint_command, contacts)):
        console.say(f"Compare with the output of {command} on each host:")
        for contact in contacts:
            if _fingerprint_command(contact) == command:
                console.say(f"  {contact.entry.label:{width}}  {contact.host_key.fingerprint}")
    console.say("Does every fingerprint match? [y/N]")
    if sys.stdin.readline().strip().lower() not in ("y", "yes"):
        raise InputError(
            "the host keys were not confirmed, so nothing was written",
            hint="answer y if they match; in a script, pass each host's --fingerprint",
        )


def _inventory(contacts: Mapping[str, Contact], folder: Path) -> list[tuple[str, dict[str, object]]]:
    pinned = folder / "known_hosts"
    pinned.write_text(known_hosts(contacts.values()), encoding="utf-8")
    hosts = []
    for name, contact in contacts.items():
        site = Site(id=name, host=contact.host, ssh=dataclasses.replace(contact.ssh, known_hosts=pinned))
        config = folder / name
        config.write_text(f"{ssh_settings.block(site)}\n\n{inventory.COMMON}", encoding="utf-8")
        hosts.append((name, ssh_settings.host_data(site, config)))
    return hosts
