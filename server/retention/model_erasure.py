"""Erases a model's weights, and keeps its row, card and audit record.

The model's run is deleted first, because its other checkpoints, its updates and an analysis's estimates are as good as
the weights. One transaction then marks the model, lists its other copies, withdraws its releases and writes the audit
record. ``purge`` removes the files, also after a crash or a restore.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from pathlib import Path

from sqlalchemy import or_, select
from sqlalchemy.orm import Session

from fl.errors import BusyError, InputError
from fl.journal.checkpoint import BROADCAST, model_path
from fl.journal.spool import SUMS
from fl.system.files import state_directory
from server.home import Home
from server.retention import erased_files, references, retained_files, uploaded_files
from server.retention.deletion import Deleter
from server.scheduler.states import DELETED, FINISHED
from server.store import Store, audit, erased_mark, releases
from server.store.audit import Actor
from server.store.tables import Audit, Model, Rollout, Run
from server.store.uploaded_files import DIRECTORY
from server.views.model import derived, models
from server.views.model.erasure import Erasure

MAX_REASON_CHARS = 500


def plan(store: Store, home: Home, deleter: Deleter, number: int) -> Erasure:
    """Return what erasing a model would do.

    Raises:
        NotFoundError: If there is no such model.
        BusyError: If its run cannot be deleted, or an unfinished run depends on it.
    """
    with store.read() as session:
        erasure = _Copies(session, home, number).describe()
    try:
        deleter.plan_run(erasure.run)
    except BusyError as err:
        raise BusyError(f"model {number} cannot be erased, because {err.message}", hint=err.hint) from None
    return erasure


def erase(
    store: Store,
    home: Home,
    deleter: Deleter,
    number: int,
    actor: Actor,
    reason: str,
    now_s: float,
    *,
    mark: erased_mark.Erased | None = None,
) -> Erasure:
    """Mark a model as erased. The caller then purges its run. Errors as for ``plan``.

    ``mark`` is that of an earlier erasure, which this one repeats.

    Raises:
        InputError: If the reason is empty, too long or not one line.
    """
    if not (reason.strip() and reason.isprintable() and len(reason) <= MAX_REASON_CHARS):
        raise InputError(
            f"the reason must be one line of 1 to {MAX_REASON_CHARS} characters",
            hint="give a reference, and no personal data, because the card keeps it",
        )
    planned = plan(store, home, deleter, number)
    deleter.delete_run(actor, planned.run, now_s)
    with store.write() as session:
        copies = _Copies(session, home, number)  # again, because a run or a release may have started since
        model = copies.model
        erasure = copies.describe()
        for release in copies.live_releases:
            releases.move(session, actor, "release.withdraw", release, "withdrawn", "its model was erased", now_s)
        paths = sorted({*erased_mark.files(model), *map(copies.relative, copies.files())})
        if paths != erased_mark.files(model):  # a repetition is recorded only if it finds further copies
            erased = (
                erased_mark.read(model.provenance)
                or mark
                or erased_mark.Erased(at_s=now_s, by=actor.who, reason=reason)
            )
            erased_mark.mark(model, erased, paths)
            before = {"project": erasure.project, "run": erasure.run, "round": model.round, "digest": model.digest}
            after = {"reason": reason, "files": paths, "withdrawn": erasure.withdrawn, "remaining": erasure.remaining}
            audit.append(session, actor, "model.erase", str(number), before=before, after=after, at_s=now_s)
        copies.run.is_purged = False
    return erasure


def dependants(session: Session, home: Home, number: int) -> list[Run]:
    """Return the runs that start from a model, evaluate it or send it as a base."""
    return _Copies(session, home, number).dependants


class _Copies:
    """Where a model's weights are, in all projects."""

    def __init__(self, session: Session, home: Home, number: int) -> None:
        self._session = session
        self._home = home
        self._row = models.model(session, home, str(number))
        self.model = session.get_one(Model, number)
        self.run = session.get_one(Run, self.model.run)
        self._releases = session.scalars(select(Rollout).where(Rollout.model == number).order_by(Rollout.id)).all()
        self.live_releases = [release for release in self._releases if release.state not in releases.ENDED]
        self._warm_starts = derived.WarmStarts(session)
        started = self._warm_starts.children[self.run.number]
        self._children = [child for origin, child in started if origin.round == self.model.round]
        self._uploads = sorted((home.models / DIRECTORY).glob(f"*/{self.model.digest}"))
        self._base_users = self._runs_naming(uploaded_files.manifests_of(self._uploads))
        checkpoint = model_path(Path(self.run.name), self.model.round)
        self._readers = self._runs_naming([references.path_of_model(number), f"/{checkpoint}"])
        self.dependants = [*self._children, *self._readers, *self._base_users]

    def describe(self) -> Erasure:
        """Describe the erasure, or raise ``BusyError`` if an unfinished run needs the weights."""
        for run in self.dependants:
            if run.state not in (*FINISHED, DELETED) and not self._row.erased:
                raise BusyError(
                    f"model {self.model.number} cannot be erased: the unfinished run {run.name} depends on it",
                    hint=f"fl run stop {run.name}",
                )
        shared = erased_files.shared(self._session, self._home, self.model)
        paths = dict.fromkeys([self._home.runs / self.run.name, *self.files()])
        present = [path for path in paths if path.exists()]
        retained = [
            f"{self.relative(path)} is also a file of model {shared[path]}" for path in present if path in shared
        ]
        return Erasure(
            model=self.model.number,
            project=self.run.project,
            run=self.run.name,
            files=tuple(self.relative(path) for path in present if path not in shared),
            withdrawn=tuple(f"{release.alias} v{release.number}" for release in self.live_releases),
            remaining=(*retained, *self._remaining_at_centre(), *self._remaining_elsewhere()),
            was_erased=self._row.erased is not None,
        )

    def files(self) -> Iterator[Path]:
        """Yield the paths of the copies outside the model's run. They need not exist."""
        yield retained_files.model_copy(self._home, self.model.number)
        yield from self._home.models.glob(f".{self.model.number}.part")
        yield from self._uploads
        yield from (self._home.artifact(release.project, release.digest) for release in self._releases)
        for child in self._children:
            journal = self._home.runs / child.name
            if child.flower_run:
                yield self._home.path / "files" / child.flower_run / self.model.digest  # the gateway's copy
            if child.run_kind.has_rounds and child.state in FINISHED:
                yield model_path(journal, 0)
                if not child.rounds_done:
                    yield from journal.rglob(BROADCAST)
        for reader in self._readers:
            if reader.category == "evaluation":
                yield from (self._home.runs / reader.name / SUMS).glob("*.safetensors")

    def relative(self, path: Path) -> str:
        """Unlike ``Home.relative``, follow no link, because ``runs/`` may be one."""
        return str(path.relative_to(self._home.path))

    def _runs_naming(self, texts: Sequence[str]) -> Sequence[Run]:
        if not texts:
            return ()
        names_one = or_(*(Run.config.contains(text, autoescape=True) for text in texts))
        return self._session.scalars(select(Run).where(names_one).order_by(Run.number)).all()

    def _remaining_at_centre(self) -> Iterator[str]:
        descendants = self._warm_starts.descendants({self.run.number: 0})
        is_related = Model.run.in_([self.run.number, *descendants]) | (Model.digest == self.model.digest)
        for other in self._session.scalars(select(Model).where(is_related).order_by(Model.number)):
            if other is self.model or erased_mark.read(other.provenance):
                continue
            if other.digest == self.model.digest:
                yield f"model {other.number} has the same weights"
            elif other.run == self.run.number:
                yield f"model {other.number} is another round of the same run"
            else:
                yield f"model {other.number} descends from its run"
        for run in (self._session.get_one(Run, number) for number in sorted(descendants)):
            if run.state != DELETED:
                yield f"run {run.name} descends from its run, and keeps its own checkpoints"
        for run in self._base_users:
            yield f"run {run.name} sent it to the sites as a base, without which its models cannot be used"
        for alias in self._row.aliases:
            yield f"the alias {alias} points at it until you promote another model"

    def _remaining_elsewhere(self) -> Iterator[str]:
        for release in derived.releases_of(self._session, self.model):
            if release.sites:
                sites = ", ".join(release.sites)
                yield f"{release.alias} v{release.number} is at {sites} until the withdrawal arrives there"
        of_model = (Audit.action == "model.download") & (Audit.subject == str(self.model.number))
        of_run = (Audit.action == "run.download") & (Audit.subject == self.run.name)
        if users := sorted(self._session.scalars(select(Audit.who).where(of_model | of_run).distinct())):
            yield f"downloads and exports by {', '.join(users)}"
        for child in self._children:
            source = Path(state_directory.expand(references.initial_model_of(child), self._home.root))
            if os.path.isfile(source) and not self._home.manages(source):
                yield f"{source} on the centre's host, from which run {child.name} started"
        yield "earlier backups may still hold it, except the scheduled ones in the directories that the centre writes"
        yield "the model caches of the sites that trained or evaluated it"
