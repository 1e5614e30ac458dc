"""Implements ``fl model release``: exports, signs and uploads a model, starts its rollout, and follows it.

The command keeps no state. It compares the wanted release with those at the centre and does only what is missing, so it
can be repeated after an interruption at any step.
"""

from __future__ import annotations

import contextlib
import dataclasses
import tempfile
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from fl import console
from fl.config.names import printable
from fl.errors import BusyError, ConfigError, SitesError, StorageError, UnreachableError
from fl.protocol.tags import Tag, has_tag
from fl.serving import signing
from fl.serving.release import DEFAULT_PROJECT, MAX_MODEL_BYTES, SCHEMA_FORMAT, Limits, Release
from fl.system.files.digests import file_digest
from fl.system.text import join_names

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

    from server.client import Client
    from server.views.model.models import ModelRow
    from server.views.model.releases import ReleaseRow, Serving, ServingSite

POLL_S = 1.0
MAX_LISTED_SITES = 20
"""With more sites, only failures are printed per site."""
ENDED = ("halted", "withdrawn")
CANARY_PHASE = ("canary", "waiting")
SITE_FAILURES = ("refused", "failed", "rolled_back")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """How a release is rolled out; see ``Release`` and ``Client.create_release``."""

    shadow_s: float = 0.0
    limits: Limits = dataclasses.field(default_factory=Limits)
    sites: tuple[str, ...] = ()
    canary: Mapping[str, str] = dataclasses.field(default_factory=dict)
    soak_s: float = 0.0
    has_new_schema: bool = False


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Source:
    """An existing ONNX file, or the options of an export."""

    file: Path | None = None
    code: Path | None = None
    base: Path | None = None
    task_file: Path | None = None
    data: tuple[Path, ...] = ()
    read: tuple[Path, ...] = ()


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Expected:
    """Preconditions of a release: the model that the alias points at, and the alias's next release number."""

    model: int
    number: int


def release(
    client: Client,
    alias: str,
    key: Ed25519PrivateKey,
    plan: Plan,
    source: Source,
    *,
    project: str | None = None,
    retry: bool = False,
    expected: Expected | None = None,
) -> ReleaseRow:
    """Release an alias's model, unless that release exists, and return the release.

    An existing release is signed again under a new number if a site can no longer install it, or with ``retry`` if it
    has failed at a site.

    Raises:
        ConfigError: If the file is not an export of the model, or the same release has ended and ``retry`` is false.
        BusyError: If another release of the alias is in its canary phase, or ``expected`` is outdated.
    """
    serving = client.serving(alias, project=project)
    project, public = project or serving.project, key.public_key().public_bytes_raw().hex()
    model = client.model(alias, project=project)
    if expected and model.number != expected.model:
        raise BusyError(f"{alias} has moved from model {expected.model} to model {model.number}")
    if expected and serving.next_number != expected.number:
        raise BusyError(f"{alias} has received another release meanwhile", hint="repeat the command")
    digest = _check_file(source.file, alias, model) if source.file else None

    def is_same(row: ReleaseRow) -> bool:
        wanted = (model.number, digest or row.digest, public, plan.shadow_s, plan.limits, plan.sites)
        if row.state in CANARY_PHASE and (row.canary_labels, row.soak_s) != (plan.canary, plan.soak_s):
            return False
        if plan.has_new_schema and not row.has_new_schema:
            return False
        return (row.model, row.digest, row.key, row.shadow_s, row.limits, row.sites) == wanted

    live = next((row for row in serving.releases if row.state not in ENDED), None)
    existing = live if live and is_same(live) and not _needs_new_number(serving, live, retry) else None
    if existing and client.has_artifact(alias, existing.digest, project=project):
        console.say(f"{alias} v{existing.number} is already the release of model {model.number}")
        return existing
    if not existing:
        if live and live.state in CANARY_PHASE:  # the centre checks this too, but only after the export and the upload
            from server.actions.releases import still_in_canary_phase

            raise still_in_canary_phase(live.alias, live.number)
        is_repeated = serving.releases and is_same(serving.releases[0]) and not (live and is_same(live))
        if is_repeated and not retry:
            _check_promoted_again(client, serving.releases[0])
    with _artifact(client, model, source) as path:
        digest, size_bytes = digest or file_digest(path), path.stat().st_size
        _upload(client, alias, project, path, digest, size_bytes)
    if existing and existing.digest == digest:
        console.say(f"uploaded the missing artifact of {alias} v{existing.number}")
        return existing
    document = Release(
        project=project,
        alias=alias,
        number=serving.next_number,
        digest=digest,
        size_bytes=size_bytes,
        shadow_s=plan.shadow_s,
        limits=plan.limits,
    )
    if plan.has_new_schema or _repeats_declaration(client, serving, model, plan):
        document = dataclasses.replace(document, format=SCHEMA_FORMAT, has_new_schema=True)
    signed = signing.sign(document, key)
    row = client.create_release(signed, model.number, canary=plan.canary, sites=plan.sites, soak_s=plan.soak_s)
    first = f", first to {join_names(row.canaries)}" if row.canaries else ""
    console.say(f"released model {model.number} as {alias} v{row.number}, {console.human_bytes(size_bytes)}{first}")
    if document.has_new_schema:
        console.say(f"where its schema differs, it waits until the owner runs fl site model accept {alias}")
    _warn_of_sites(serving, row)
    return row


def continue_rollout(client: Client, alias: str, project: str | None) -> ReleaseRow:
    """End the canary phase of an alias's newest release."""
    before = newest(client.serving(alias, project=project))
    row = client.continue_release(alias, before.number, project=before.project)
    outcome = "continues to all sites" if before.state in CANARY_PHASE else "is not in a canary phase"
    console.say(f"{alias} v{row.number} {outcome}")
    return row


def follow(client: Client, row: ReleaseRow) -> ReleaseRow:
    """Print a rollout's progress until it is complete, also across restarts of the centre.

    Raises:
        SitesError: If it was halted or withdrawn, or failed at a site.
        BusyError: If it waits for an operator.
    """
    name, printed = f"{row.alias} v{row.number}", dict[str, str]()
    try:
        for serving in _poll(client, row):
            current = next((entry for entry in serving.releases if entry.number == row.number), None)
            if current is None:
                raise ConfigError(f"the centre no longer lists {name}", hint=f"fl model status {row.alias}")
            row = current
            for subject, line in _progress(serving, row).items():
                if printed.get(subject) != line:
                    printed[subject] = line
                    console.say(line)
            has_targets = any(site.assigned == row.number for site in serving.sites)
            if row.state != "canary" and not (row.state == "rolling_out" and has_targets):
                break
    except KeyboardInterrupt:
        console.say(f"the rollout continues; see fl model status {row.alias}")
        raise
    _check_result(serving, row)
    return row


def newest(serving: Serving) -> ReleaseRow:
    """Return an alias's newest release.

    Raises:
        ConfigError: If it has none.
    """
    if not serving.releases:
        raise ConfigError(f"{serving.alias} has no release", hint=f"fl model release {serving.alias} --key FILE")
    return serving.releases[0]


def live_releases(client: Client, alias: str, project: str | None) -> list[ReleaseRow]:
    """Return an alias's releases that have not ended."""
    found = client.releases(alias[:63], project=project)
    return [row for serving in found for row in serving.releases if row.state not in ENDED]


def report_rollback(client: Client, before: Sequence[ReleaseRow], model: ModelRow) -> None:
    """Print what an alias's rollback to a model means for the releases that were live before it."""
    if not before:
        return
    serving = client.serving(before[0].alias, project=before[0].project)
    ended = {row.number for row in serving.releases if row.state in ENDED}
    if withdrawn := [row.number for row in before if row.number in ended]:
        report_withdrawal(withdrawn, serving)
    current = next((row for row in serving.releases if row.number == serving.current), None)
    if current and current.model != model.number:
        console.warn(
            f"the current release, v{current.number}, is of model {current.model}; "
            f"to serve model {model.number}, run fl model release {serving.alias} --key FILE"
        )


def report_withdrawal(numbers: Collection[int], serving: Serving) -> None:
    """Print which releases were withdrawn, and what the sites do."""
    from server.views.model import convergence

    versions = ", ".join(f"v{number}" for number in numbers)
    console.say(f"withdrew {serving.alias} {versions}; sites return to the version they retained")
    affected = [site for site in serving.sites if site.active in numbers]
    ended = {0, *(row.number for row in serving.releases if row.state in ENDED)}
    if without := [site.site for site in affected if site.previous in ended]:
        console.warn(
            f"without an earlier version, {serving.alias} is not served at {join_names(without)} until the next release"
        )
    if affected and any(row.has_new_schema and row.number in numbers for row in serving.releases):
        console.warn("the sites return to the earlier schema at once, which breaks the clients that use the new one")
    if offline := [site.site for site in affected if site.is_stale]:
        console.warn(f"offline, and serving it until the next connection: {join_names(offline)}")
    if stranded := [site for site in serving.sites if convergence.is_stranded(serving, site)]:
        console.warn(
            f"{join_names([site.site for site in stranded])} cannot go back to a lower version that is not retained; "
            f"release it under a new number: {' && '.join(convergence.new_releases(serving, stranded))}"
        )


def policy_table(project: str, alias: str, public_key: str) -> str:
    """Return the lines of ``policy.toml`` with which an owner allows a model."""
    model = alias if project == DEFAULT_PROJECT else f"{project}/{alias}"
    return f'[serving]\nmodels = ["{model}"]\nkeys = ["{public_key}"]'


def _needs_new_number(serving: Serving, live: ReleaseRow, retry: bool) -> bool:
    from server.views.model.serving_status import site_problems

    wanted = {"stranded", "failed"} if retry else {"stranded"}
    sites = (site for site in serving.sites if site.assigned == live.number and site.latest < serving.next_number)
    return any(wanted & set(site_problems(serving, site)) for site in sites)


def _repeats_declaration(client: Client, serving: Serving, model: ModelRow, plan: Plan) -> bool:
    """Return whether a site has yet to accept the new schema that was declared for a model of the same task."""
    declared = next((row for row in serving.releases if row.has_new_schema and row.state not in ENDED), None)
    if declared is None:
        return False
    lagging = {site.site for site in serving.sites if 0 < site.active < declared.number}
    lagging &= set(plan.sites or lagging) & set(declared.sites or lagging)
    return bool(lagging) and client.model(str(declared.model)).schema_digest == model.schema_digest


def _check_promoted_again(client: Client, ended: ReleaseRow) -> None:
    """Refuse to repeat a release that has ended, unless its model was promoted again after a withdrawal."""
    promoted_s = max(row.at_s for row in client.aliases() if (row.project, row.name) == (ended.project, ended.alias))
    if ended.state == "halted" or promoted_s < ended.changed_s:
        raise ConfigError(
            f"model {ended.model} was released as {ended.alias} v{ended.number}, which is {ended.state}: "
            + printable(ended.reason),
            hint="promote another model, or add --retry to release this one again",
        )


def _check_file(file: Path, alias: str, model: ModelRow) -> str:
    """Run a file's self-test, check that it was exported from the model, and return its digest."""
    from fl import predict

    predictor = predict.load(file)
    lineage = predictor.manifest.lineage
    if lineage.get("parameters_digest") != model.digest:
        origin = printable(f"run {lineage.get('run', 'unknown')}, round {lineage.get('round', 'unknown')}", 200)
        raise ConfigError(
            f"{file} was exported from {origin}, but {alias} is model {model.number}, of {model.describe_origin()}",
            hint=f"promote that model first, or export this one with fl model export {alias} FILE",
        )
    return predictor.digest


@contextlib.contextmanager
def _artifact(client: Client, model: ModelRow, source: Source) -> Iterator[Path]:
    if source.file:
        yield source.file
        return
    from fl.workflows.export import ExportOptions
    from server.commands.model.model_export import export_model

    options = ExportOptions(
        code=source.code, base=source.base, task_file=source.task_file, data=source.data, read=source.read
    )
    with tempfile.TemporaryDirectory(prefix="fl-release-") as directory:
        with console.busy(f"exporting model {model.number}"):
            exported = export_model(client, str(model.number), Path(directory, "model.onnx"), options=options)
        if not exported.is_preprocessing_verified:
            console.warn("the task's serving module has no examples, so its preprocessing was not verified")
        yield exported.path


def _upload(client: Client, alias: str, project: str, path: Path, digest: str, size_bytes: int) -> None:
    if size_bytes > MAX_MODEL_BYTES:
        raise ConfigError(f"{path} has {console.human_bytes(size_bytes)}, but the limit of a release is 2 GiB")
    if client.has_artifact(alias, digest, project=project):
        return
    text = f"uploading {console.human_bytes(size_bytes)}"
    with console.busy(text) as update:
        client.upload_artifact(
            alias, path, digest, project=project, progress=lambda sent: update(text, sent, size_bytes)
        )


def _warn_of_sites(serving: Serving, row: ReleaseRow) -> None:
    allowing = {site.site for site in serving.sites}
    missing = [site for site in row.sites if site not in allowing]
    if missing or not allowing:
        who = f"not allowed at {join_names(missing)}" if missing else "not allowed at any site"
        console.warn(f"{row.alias} is {who} yet; a site receives it when its owner adds these lines to policy.toml:")
        console.say(policy_table(row.project, row.alias, row.key))


def _poll(client: Client, row: ReleaseRow) -> Iterator[Serving]:
    from server.client.client import RECONNECT_TIMEOUT_S

    failing_since: float | None = None
    while True:
        try:
            serving = client.serving(row.alias, project=row.project)
        except (UnreachableError, StorageError) as err:
            if failing_since is None:
                failing_since = time.monotonic()
                console.say(f"{err.message}; retrying")
            elif time.monotonic() - failing_since > RECONNECT_TIMEOUT_S:
                raise
        else:
            failing_since = None
            yield serving
        time.sleep(POLL_S)


def _progress(serving: Serving, row: ReleaseRow) -> dict[str, str]:
    """Return the current line for each site and, under the empty name, for the rollout."""
    sites = [site for site in serving.sites if site.latest == row.number]
    lines = {
        site.site: _site_line(site)
        for site in sites
        if len(serving.sites) <= MAX_LISTED_SITES or site.state in SITE_FAILURES
    }
    name, reason = f"{row.alias} v{row.number}", f"; {printable(row.reason)}" if row.reason else ""
    active = sum(site.active == row.number for site in serving.sites)
    targets = sum(site.assigned == row.number for site in serving.sites)
    count = f"active at {active} of {targets} site{'s' * (targets != 1)}"
    if row.state == "canary" and row.soak_ends_s and not reason:
        lines[""] = f"{name} soaks until {time.strftime('%Y-%m-%d %H:%M:%S %Z', time.localtime(row.soak_ends_s))}"
    elif row.state in ("canary", "rolling_out", "completed"):
        phase = {"canary": "is in its canary phase", "rolling_out": "is rolling out", "completed": "is rolled out"}
        lines[""] = f"{name} {phase[row.state]}: {count}{reason}"
    elif row.state == "superseded":
        lines[""] = f"{name} was superseded by v{serving.current}"
    return lines


def _site_line(site: ServingSite) -> str:
    reason = f": {site.reason}" if site.reason else ""
    return printable(f"{site.site}: v{site.latest} {site.state.replace('_', ' ')}{reason}")


def _check_result(serving: Serving, row: ReleaseRow) -> None:
    name, status = f"{row.alias} v{row.number}", f"fl model status {row.alias}"
    if has_tag(row.reason, Tag.SCHEMA_BREAKS) or any(has_tag(site.reason, Tag.SCHEMA_BREAKS) for site in serving.sites):
        status += "; if the change of the schema is intended, repeat the command with --new-schema"
    if row.state in ENDED:
        raise SitesError(f"{name} was {row.state}: {printable(row.reason)}", hint=status)
    if row.state == "waiting":
        raise BusyError(
            f"{name} waits for your decision: {printable(row.reason)}",
            hint=f"fl model continue {row.alias}, or fl model withdraw {row.alias}",
        )
    if failed := [site.site for site in serving.sites if site.latest == row.number and site.state in SITE_FAILURES]:
        raise SitesError(f"{name} failed at {join_names(failed)}; the other sites keep it", hint=status)
