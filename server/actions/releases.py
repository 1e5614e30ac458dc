"""Release actions: upload an artifact, start a rollout, continue it, or withdraw a release.

Each action can be repeated without effect, so that a client can retry after a lost response. The scheduler advances a
rollout (``server.scheduler.rollouts``), and publishes the live events of these actions from the audit log.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Mapping

from sqlalchemy import select
from sqlalchemy.orm import Session

from fl.config import check_range, names
from fl.errors import BusyError, ConfigError, InputError
from fl.serving import signing
from fl.serving.release import HEX_256, MAX_MODEL_BYTES, SignedRelease
from server.actions.artifact_parts import verified
from server.actions.context import ActionContext
from server.store import audit, erased_mark, releases
from server.store.audit import Actor
from server.store.tables import Rollout, Site
from server.views.model.models import find_alias
from server.views.model.releases import ReleaseRow, release_row
from server.views.page import NotFoundError

MAX_SOAK_S = 365 * 86_400


class ReleaseActions:
    """Actions on the releases of model aliases."""

    def __init__(self, context: ActionContext) -> None:
        self._context = context

    def upload(self, actor: Actor, alias: str, project: str, digest: str, chunks: Iterable[bytes]) -> None:
        """Store an ONNX file without parsing it. The scheduler deletes it after a day if no release uses it.

        Raises:
            InputError: If it is empty or too large, or does not have this SHA-256. Nothing is stored.
            StorageError: If it cannot be written.
        """
        names.PROJECT.check(project)
        if not HEX_256.fullmatch(digest):
            raise InputError(f"{digest[:80]!r} is not a SHA-256 in lower-case hexadecimal")
        target = self._context.home.artifact(project, digest)
        with (
            verified(target, chunks, digest, limit_bytes=MAX_MODEL_BYTES) as file,
            self._context.store.write() as session,
        ):
            facts = {"project": project, "alias": alias, "digest": digest, "size_bytes": file.size_bytes}
            audit.append(session, actor, "release.upload", f"{project}/{alias}", after=facts)
            file.move_into_place()
        self._changed(alias)

    def create(
        self,
        actor: Actor,
        signed: SignedRelease,
        model: int,
        *,
        canary: Mapping[str, str] | None = None,
        sites: Collection[str] = (),
        soak_s: float = 0.0,
    ) -> ReleaseRow:
        """Start the rollout of a signed release, whose artifact has been uploaded.

        Args:
            actor: The operator.
            signed: The release, which names the project and alias.
            model: The registered model that was exported. The alias must still point at it.
            canary: The labels of the sites that receive it first. Offline sites are not selected.
            sites: The only sites that may receive it; empty for all.
            soak_s: How long the canaries must serve it before the other sites receive it.

        Raises:
            InputError: If the signature, the artifact, the model or the selection of sites is invalid.
            BusyError: If the number is outdated, or the previous release is still in its canary phase.
        """
        release, canary, now_s = signing.parse(signed), dict(canary or {}), self._context.now()
        project, alias = release.project, release.alias
        check_range("soak_s", soak_s, at_least=0, at_most=MAX_SOAK_S)
        if soak_s and not canary:
            raise ConfigError("a soak time needs canary sites", hint="add --canary LABEL=VALUE")
        with self._context.store.write() as session:
            history = releases.history(session, project, alias)
            if same := next((old for old in history if old.signature == signed.signature), None):
                return release_row(same)
            _check_model(session, project, alias, model)
            erased_mark.check(session, model)
            if history and history[0].state in releases.CANARY_PHASE:
                raise still_in_canary_phase(alias, history[0].number)
            if release.number != (expected := releases.next_number(session, project, alias)):
                raise BusyError(
                    f"the release has the number {release.number}, but the next release of {alias} is v{expected}",
                    hint="repeat fl model release",
                )
            self._check_artifact(project, release.digest, release.size_bytes)
            _check_sites(session, sites)
            canaries = _select_canaries(session, project, alias, canary, sites, now_s)
            row = Rollout(
                project=project,
                alias=alias,
                number=release.number,
                model=model,
                digest=release.digest,
                document=signed.document,
                key=signed.key,
                signature=signed.signature,
                sites=json.dumps(sorted(set(sites))),
                canary_labels=json.dumps(canary, sort_keys=True),
                canaries=json.dumps(canaries),
                soak_s=soak_s,
                state="canary" if canaries else "rolling_out",
                reason="",
                by=actor.who,
                created_s=now_s,
                changed_s=now_s,
            )
            session.add(row)
            facts = {"model": model, "digest": release.digest, "key": signed.key, "state": row.state}
            plan = {"sites": row.site_ids, "canaries": canaries, "soak_s": soak_s, "shadow_s": release.shadow_s}
            releases.record(session, actor, "release.start", project, alias, release.number, **facts, **plan)
        self._changed(alias)
        return release_row(row)

    def continue_rollout(self, actor: Actor, alias: str, project: str, number: int) -> ReleaseRow:
        """End a release's canary phase now, so that all sites receive it.

        Raises:
            NotFoundError: If there is no such release.
            ConfigError: If it was halted or withdrawn, or a canary has reported a failure.
        """
        with self._context.store.write() as session:
            row = _find(session, project, alias, number)
            is_in_canary_phase = row.state in releases.CANARY_PHASE
            # The scheduler may not have seen a failure yet.
            failure = releases.canary_failure(session, row) if is_in_canary_phase else ""
            if failure or row.state in releases.ENDED:
                raise ConfigError(
                    f"{alias} v{number} cannot be continued: {failure or row.reason}",
                    hint=f"release it again with fl model release {alias} --key FILE --retry",
                )
            if is_in_canary_phase:
                releases.move(session, actor, "release.continue", row, "rolling_out", "", self._context.now())
        self._changed(alias)
        return release_row(row)

    def withdraw(self, actor: Actor, alias: str, project: str, number: int) -> ReleaseRow:
        """Withdraw a release, so that the sites that serve it return to the version they retained.

        Raises:
            NotFoundError: If there is no such release.
        """
        with self._context.store.write() as session:
            row = _find(session, project, alias, number)
            if row.state not in releases.ENDED:
                reason = f"{actor.who} withdrew it"
                releases.move(session, actor, "release.withdraw", row, "withdrawn", reason, self._context.now())
        self._changed(alias)
        return release_row(row)

    def _check_artifact(self, project: str, digest: str, size_bytes: int) -> None:
        path = self._context.home.artifact(project, digest)
        if not path.is_file():
            raise ConfigError(f"the artifact {digest} has not been uploaded", hint="repeat fl model release")
        if (found := path.stat().st_size) != size_bytes:
            raise ConfigError(f"the release has size_bytes = {size_bytes}, but its artifact has {found} bytes")

    def _changed(self, alias: str) -> None:
        context = self._context
        context.store.after_commit(lambda: context.live.publish("audit", alias))
        context.store.after_commit(context.poke)


def withdraw_model(session: Session, actor: Actor, project: str, alias: str, model: int, now_s: float) -> None:
    """Withdraw an alias's newest releases if they are of this model, because the alias is being rolled back."""
    for row in releases.history(session, project, alias):
        if row.state in releases.ENDED:
            continue
        if row.model != model:
            return
        releases.move(session, actor, "release.withdraw", row, "withdrawn", f"{actor.who} rolled {alias} back", now_s)


def still_in_canary_phase(alias: str, number: int) -> BusyError:
    """Return the error for a second release, which would make the canaries retain an unproven version."""
    return BusyError(
        f"{alias} v{number} is still in its canary phase",
        hint=f"fl model continue {alias}, or fl model withdraw {alias}",
    )


def _find(session: Session, project: str, alias: str, number: int) -> Rollout:
    query = select(Rollout).where(Rollout.project == project, Rollout.alias == alias, Rollout.number == number)
    if (row := session.scalar(query)) is None:
        raise NotFoundError(f"{alias} has no release v{number}", hint=f"fl model status {alias}")
    return row


def _check_model(session: Session, project: str, alias: str, model: int) -> None:
    current = find_alias(session, alias, project=project)
    if current is None:
        raise NotFoundError(f"no alias {alias} in project {project}", hint=f"fl model promote MODEL {alias}")
    if current.model != model:
        raise ConfigError(
            f"the release is of model {model}, but {alias} is model {current.model} now", hint="repeat fl model release"
        )


def _check_sites(session: Session, sites: Collection[str]) -> None:
    known = set(session.scalars(select(Site.id).where(Site.state != "revoked"))) if sites else set()
    if unknown := sorted(set(sites) - known):
        raise ConfigError(f"no site {names.printable(unknown[0], 80)}", hint="list the sites with fl server site list")


def _select_canaries(
    session: Session, project: str, alias: str, labels: Mapping[str, str], sites: Collection[str], now_s: float
) -> list[str]:
    if not labels:
        return []
    labelled = [
        site
        for site, _ in releases.subscribers(session, project, alias)
        if labels.items() <= json.loads(site.labels).items() and (not sites or site.id in sites)
    ]
    selector = names.printable(", ".join(f"{key}={value}" for key, value in sorted(labels.items())), 200)
    if not labelled:
        raise ConfigError(
            f"no site with the labels {selector} has {alias} in serving.models of its policy"
            + (", among --sites" if sites else ""),
            hint=f"fl model status {alias} lists those that do; label one with fl server site label SITE KEY=VALUE",
        )
    if canaries := [site.id for site in labelled if releases.is_available(site, now_s)]:
        return canaries
    raise ConfigError(f"every canary with the labels {selector} is offline or quarantined", hint="fl server site list")
