"""Validates the options of ``fl init fleet``, has the hosts examined, and writes all files or none."""

from __future__ import annotations

import contextlib
import dataclasses
import importlib.util
import os
import re
import shlex
import tempfile
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from edge.fleet import smoke_data, tools
from edge.fleet.centre import CentreCommand
from edge.fleet.config import CentreSection, RolloutSection
from edge.fleet.config.proxy_config import ProxyConfig
from edge.fleet.config.site_config import MountConfig, SshConfig, split_address
from edge.fleet.gate import fact_value
from edge.fleet.init import detection, host_list, openssh, survey, texts
from edge.fleet.init.detection import Host
from fl import console
from fl.commands.output import print_result
from fl.config import located, unknown
from fl.config.toml import read_text
from fl.errors import ConfigError, InputError, ProcessError, UnreachableError
from fl.policy.templates import PRESETS
from fl.protocol.study import check_dataset_name
from fl.system.files import check_exists, storage_error, write_atomic
from fl.system.installation import installing
from fl.system.processes import supervision
from fl.system.text import join_names

SIGNING_KEY = "keys/bundle"
FILES = ("fleet.yaml", "bundle.yaml", "policy.toml", "smoke.toml", "known_hosts", "allowed_signers")


@dataclasses.dataclass(frozen=True, kw_only=True)
class Options:
    """The command's options; see ``fl.commands.init``."""

    hosts: Sequence[str] | None
    hosts_file: Path | None
    centre: str | None
    datasets: Sequence[str] | None
    distro: str | None
    kubeconfig: str | None
    ssh_key: Path | None
    fingerprints: Sequence[str] | None
    proxy: str | None
    soak_s: int | None
    signing_key: Path | None


def write_fleet(directory: Path, options: Options, *, as_json: bool) -> None:
    """Write a fleet's files, and print what was detected and the next commands."""
    if importlib.util.find_spec("pyinfra") is None:
        raise InputError("fl init fleet needs pyinfra", hint=installing.command("edge"))
    entries = _entries(options)
    if options.signing_key:
        files = {}
        public_key = _public_key(options.signing_key)
    else:
        files = _new_signing_key()
        public_key = files[f"{SIGNING_KEY}.pub"].strip()
    _check_free(directory, [*FILES, *files])
    settings = _settings(directory, options)
    sites = texts.by_site_id(_examine(entries, options, settings, public_key))

    files["policy.toml"] = PRESETS["strict"]
    files["smoke.toml"] = smoke_data.RUN_FILE
    files["known_hosts"] = survey.known_hosts(host.contact for host in sites.values())
    files["allowed_signers"] = f"fleet {public_key}\n"
    key = shlex.quote(str(options.signing_key.absolute())) if options.signing_key else SIGNING_KEY
    steps = [] if directory.resolve() == Path.cwd() else [f"cd {shlex.quote(str(directory))}"]
    for suffix, members in texts.by_file_suffix(sites).items():
        files[f"bundle{suffix}.yaml"] = texts.bundle_file(list(members.values()))
        files[f"fleet{suffix}.yaml"] = texts.fleet_file(members, settings, suffix)
        out = f" --out bundle{suffix}" if suffix else ""
        steps += [f"fl fleet bundle build bundle{suffix}.yaml --key {key}{out}", f"fl fleet apply fleet{suffix}.yaml"]
    _write(directory, files)
    _warn(sites, settings)
    _report(directory, sites, sorted(files), steps, as_json=as_json)


def _entries(options: Options) -> list[host_list.Entry]:
    with located("--host"):
        entries = [host_list.parse(text) for value in options.hosts or () for text in value.split(",")]
    if options.hosts_file:
        entries += host_list.read(options.hosts_file)
    if not entries:
        raise InputError("no host is given", hint="add --host [ID=][USER@]HOST[:PORT] or --hosts FILE")
    entries = list(dict.fromkeys(entries))  # an inventory can list a host in several groups
    for name, count in Counter(entry.id for entry in entries if entry.id).items():
        if count > 1:
            raise ConfigError(f"several hosts have the ID {name}", hint="give each site its own ID")
    for fingerprint in options.fingerprints or ():
        host_list.check_fingerprint(fingerprint)
    check_exists(options.ssh_key)
    default_key = str(options.ssh_key or "").removesuffix(".pub")
    return [dataclasses.replace(entry, key_file=entry.key_file or default_key) for entry in entries]


def _settings(directory: Path, options: Options) -> texts.Settings:
    if options.distro not in (None, "k3s", "microk8s", "existing"):
        raise unknown("value of --distro", str(options.distro), ("k3s", "microk8s", "existing"))
    with located(str(directory)):
        SshConfig(known_hosts=directory.resolve() / "known_hosts")
    with located("--proxy"):
        ProxyConfig(url=options.proxy)
    datasets = _datasets(options.datasets or ())
    addresses, home = _centre(options.centre)
    gateway: dict[str, object] = {"addresses": addresses}
    if options.proxy:
        gateway["proxy"] = options.proxy
    is_found_there = home == directory.resolve() / ".fedfleet/server"
    return texts.Settings(
        name=texts.slug(directory.resolve().name) or "fleet",
        gateway=gateway,
        centre_home=None if home is None or is_found_there else str(home),
        datasets=datasets,
        soak_s=RolloutSection().soak_s if options.soak_s is None else options.soak_s,
    )


def _datasets(given: Sequence[str]) -> dict[str, str]:
    datasets: dict[str, str] = {}
    for text in given:
        name, _, path = text.partition("=")
        with located(f"--dataset {text}"):
            if not path:
                raise ConfigError("it must be NAME=DIRECTORY", hint="--dataset heart=/srv/heart")
            check_dataset_name(name)
            MountConfig(name="data", path=path)
            if name in (*datasets, smoke_data.NAME):
                raise ConfigError(f"another dataset is called {name}", hint="choose another name")
        datasets[name] = path
    return datasets


def _centre(address: str | None) -> tuple[list[str], Path | None]:
    """Return the gateway's addresses, and the centre's state directory if that is on this machine."""
    if address:
        split_address("--centre", address)
    try:
        facts = CentreCommand(CentreSection(command=(supervision.program("fl"),))).describe()
    except UnreachableError as err:
        fix = "create a centre with fl server init, or log in to one with fl server login"
        if not address:
            raise InputError(f"no centre was found: {err.message}", hint=f"pass --centre HOST:PORT, or {fix}") from err
        console.warn(f"no centre was found; before fl fleet apply, {fix}")
        facts = {"addresses": [address]}
    if address and address not in facts["addresses"]:
        console.warn(f"--centre is {address}, but fl commands here use the centre at {join_names(facts['addresses'])}")
    addresses = [address] if address else facts["addresses"]
    if all(re.match(r"localhost:|127\.|\[::1?\]|0\.0\.0\.0:", text) for text in addresses):
        raise InputError(
            f"a site's pod cannot reach the centre at {addresses[0]}",
            hint="use the address at which the hosts reach it, in --centre and in addresses of server.toml",
        )
    return addresses, Path(facts["home"]).resolve() if facts.get("home") else None


def _examine(
    entries: Sequence[host_list.Entry], options: Options, settings: texts.Settings, public_key: str
) -> list[Host]:
    kubeconfigs = [options.kubeconfig] if options.kubeconfig else []
    kubeconfigs += detection.KUBECONFIGS
    stages = survey.HostSurvey(entries)
    contacts = stages.connect(options.fingerprints or ())
    facts = stages.collect(contacts, kubeconfigs, list(settings.datasets.values()))
    hosts = []
    for contact in contacts:
        if contact.entry not in facts:
            continue
        answers = facts[contact.entry]
        try:
            _check_files(answers, settings.datasets, public_key)
            host = detection.describe(
                contact, answers, distro=options.distro or "k3s", kubeconfigs=kubeconfigs, gateway=settings.gateway
            )
            hosts.append(host)
        except ConfigError as err:
            stages.reject(contact.entry, err.message, err.hint)
    stages.raise_problems()
    return hosts


def _check_files(answers: detection.Answers, datasets: Mapping[str, str], public_key: str) -> None:
    for path in datasets.values():
        if not answers[f"IsDirectory(path={path})"]:
            raise ConfigError(f"{path} is not a directory", hint="create it, or correct --dataset")
    signers = fact_value(answers, "TextOf").split()
    if signers and public_key.split()[1] not in signers:
        raise ConfigError(f"it accepts only the keys in its {tools.SIGNERS}", hint="pass one of them as --signing-key")


def _new_signing_key() -> dict[str, str]:
    """Return the files of a key that only signs bundles, so that a login key can be replaced without it."""
    with tempfile.TemporaryDirectory() as folder:
        key = Path(folder, "key")
        done = openssh.run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", "fedfleet-bundle", "-f", key)
        if done.returncode != 0:
            raise ProcessError(f"ssh-keygen could not create a key: {done.stderr.strip()}")
        public_key = read_text(key.with_suffix(".pub"))
        return {"keys/.gitignore": "*\n", SIGNING_KEY: read_text(key), f"{SIGNING_KEY}.pub": public_key}


def _public_key(key: Path) -> str:
    check_exists(key)
    file = key if key.suffix == ".pub" else Path(f"{key}.pub")
    text = read_text(file) if file.exists() else openssh.run("ssh-keygen", "-y", "-P", "", "-f", key).stdout
    match = re.match(r"\S+ AAAA\S+", text)
    if match is None:
        raise InputError(
            f"--signing-key {key} has no SSH public key", hint=f"ssh-keygen -y -f KEY > {shlex.quote(str(file))}"
        )
    return match[0]


def _check_free(directory: Path, names: Iterable[str]) -> None:
    taken = [str(directory / name) for name in names if os.path.lexists(directory / name)]
    if directory.is_file():
        taken.append(str(directory))
    if taken:
        raise ConfigError(f"{taken[0]} already exists", hint="choose another directory: fl init fleet DIR --host …")


def _write(directory: Path, files: Mapping[str, str]) -> None:
    """Create all files, or remove those that were created."""
    _check_free(directory, files)
    try:
        with contextlib.ExitStack() as undo:
            for name, text in files.items():
                path = directory / name
                for folder in reversed(path.parents):
                    if not folder.exists():
                        folder.mkdir()
                        undo.callback(folder.rmdir)
                path.touch(exist_ok=False)
                undo.callback(path.unlink)
                write_atomic(path, text, mode=0o600 if name == SIGNING_KEY else 0o644)
            undo.pop_all()
    except OSError as err:
        raise storage_error(directory, err) from err


def _warn(sites: Mapping[str, Host], settings: texts.Settings) -> None:
    for name, host in sites.items():
        for warning in host.warnings:
            console.warn(f"{name}: {warning}")
    sizes = Counter(host.cluster for host in sites.values())
    if sharing := [name for name, host in sites.items() if sizes[host.cluster] > 1]:
        console.warn(f"{join_names(sharing)} share a cluster, so each has the namespace fl-ID instead of fl-system")
    if len(sites) < 3:
        console.warn("secure aggregation needs at least 3 sites at the centre")
    if not settings.datasets:
        console.warn(
            "without --dataset, the sites offer only synthetic data; fill in the fleet file's data and datasets"
        )


def _report(directory: Path, sites: Mapping[str, Host], files: list[str], steps: list[str], *, as_json: bool) -> None:
    columns = ("site", "host", "architecture", "distro", "gpus")
    rows = [
        (name, host.contact.host, host.architecture, host.distro, host.gpu.get("count", 0))
        for name, host in sites.items()
    ]

    def print_summary() -> None:
        console.print_table(columns, [list(map(str, row)) for row in rows])
        console.print_text(f"Wrote {', '.join(name for name in files if '/' not in name)} in {directory.resolve()}.")
        if SIGNING_KEY in files:
            console.print_text(f"Back up {SIGNING_KEY}: the hosts will accept only bundles that it has signed.")
        console.print_text("\n  ".join(["Next steps:", *steps]))

    described = [dict(zip(columns, row, strict=True)) for row in rows]
    result = {"directory": str(directory), "files": files, "sites": described, "next_steps": steps}
    print_result(result, print_summary, as_json=as_json)
