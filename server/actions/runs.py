"""Run actions: submit, pause, stop, resume. Called by the API and the dashboard.

An action only records the desired state; ``server.scheduler`` reconciles the run with it.
"""

from __future__ import annotations

import contextlib
import dataclasses
import hashlib
import io
import json
import zipfile
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import Any, Unpack, cast

from sqlalchemy import select
from sqlalchemy.orm import Session

from fl.aggregation import missing_state, private
from fl.aggregation.cohort import min_sites_online
from fl.arrays import ArrayFile
from fl.config.toml import parse_toml
from fl.errors import BusyError, ConfigError, JournalError, StorageError
from fl.journal import stored_paths
from fl.journal.app_run import BUNDLE, AppRun
from fl.journal.event_log import Journal, load_config
from fl.projects import manifest, plugins, uploads
from fl.protocol import handshake
from fl.protocol.study import DEFAULT_DATASET, check_study
from fl.runfile import RunConfig
from fl.runfile.ineffective_keys import (
    check_methods,
    check_strategy,
    with_resolved_overlap,
    with_task_directions,
    with_task_study,
)
from fl.runfile.rules import site_minimum
from fl.system.files import state_directory, write_atomic
from fl.system.files.file_errors import writing
from fl.tasks.builtin import row_filter
from fl.tasks.registry.naming import not_deployable
from fl.tasks.user_code.outline import of_source
from fl.workflows import imported_model
from server import journals, submitting
from server.actions import final_steps, uploaded_files
from server.actions.authorisation import (
    MissingPermissionError,
    Permissions,
    RunAuthoriser,
    permissions_of,
    resolve,
    run_of_model,
    server_config,
)
from server.actions.context import ActionContext
from server.actions.idempotency import Idempotency
from server.actions.projects import check_not_archived
from server.actions.run_tags import check_note, stored_tags
from server.actions.seeds import with_drawn_seed
from server.actions.submission_checks import check_base, check_models_are_complete, check_roster
from server.actions.users import check_project
from server.flower import fab
from server.retention import references, retained_files
from server.scheduler import models, uploaded_tasks
from server.scheduler.states import DELETED, State, Trigger, next_state
from server.settings.submission import Submission
from server.store import audit, site_revisions
from server.store.audit import Actor
from server.store.tables import Run, Site
from server.views.page import Visible, check_not_deleted
from server.views.site.datasets import outdated_sites, selected_sites, sites_offering


class RunActions:
    """Actions on runs."""

    def __init__(self, context: ActionContext) -> None:
        self._context = context

    def submit(
        self,
        actor: Actor,
        wanted: str | Mapping[str, Any],
        *,
        beside: Path | None = None,
        upload: Mapping[str, bytes] | None = None,
        modules: Mapping[str, bytes] | None = None,
        idempotency: Idempotency | None = None,
        is_continuation: bool = False,
        **submission: Unpack[Submission],
    ) -> str:
        """Queue a run. Its journal is created immediately, which assigns the run's name.

        Args:
            actor: The submitter.
            wanted: A run file's text, or its tables.
            beside: Directory that contains the custom task's module; also the base of relative paths.
            upload: The custom task's module by relative path, instead of ``beside``. The centre does not trust it.
            modules: As ``upload``, but from the local operator, and so trusted like the module in ``beside``.
            idempotency: The request's key. If the user has used it, ``Idempotency.check_unused`` raises its errors.
            is_continuation: Whether it continues accepted work, for which a site that needs an upgrade is offline.
            submission: The run's project, priority, sites, start, tags and note.

        Returns:
            The run's name.

        Raises:
            ConfigError: If the run file cannot be used, or names something that the user or project may not use
                (``server.actions.authorisation``).
            MissingPermissionError: If there is an upload, and the user may not submit code.
            StorageError: If the journal cannot be written.
        """
        row = _new_run(**submission)
        labels = submission.get("sites") or {}
        config = self.validate(actor, wanted, row.project, beside=beside, upload=upload)
        check_base(self._context.home, row.project, config)
        private.check_initial_model(config)  # not in validate, because a pipeline's warm start supplies the model later
        config = self.select_sites(config, row.project, labels)
        self.check_site_count(config, row.project)
        if not is_continuation:
            self._refuse_outdated_sites(config.run.dataset, row.project, config.round.sites)
        if config.has_masked_sums:
            self._check_roster(config, row.project)
        with self._creating(row, config, beside, upload, modules) as facts:
            self._enqueue(actor, row, {"sites": dict(labels), **facts}, idempotency)
        return row.name

    def register_model(
        self,
        actor: Actor,
        wanted: str | Mapping[str, Any],
        supplied: imported_model.Supplied,
        *,
        beside: Path | None = None,
        upload: Mapping[str, bytes] | None = None,
        project: str = "default",
        note: str = "",
    ) -> int:
        """Register a run file's ``run.initial_model`` as it is, and return its number. The rest is as for ``submit``.

        The model's run is complete at once. It holds the task and the code with which the sites evaluate the model.
        """
        row = _new_run(project=project, note=note)
        config = self.validate(actor, wanted, row.project, beside=beside, upload=upload)
        check_base(self._context.home, row.project, config)
        header = imported_model.header_of(config, supplied)
        with self._creating(row, config, beside, upload, None) as facts:
            journal = (self._context.home.runs / row.name).resolve()
            imported_model.complete(journal, Path(config.run.initial_model or ""), header)
            with self._context.store.write() as session:
                self._insert(session, actor, row, facts, None)
                row.state = "completed"
                row.reason = imported_model.REASON
                row.finished_s = row.submitted_s
                model = models.register_imported(session, row, journal)
                number = model.number
                after = {"project": row.project, "run": row.name, "digest": model.digest}
                audit.append(session, actor, "model.register", str(number), after=after)
        self._context.publish("run", row.name, row.project, state="completed")
        self._context.publish("model", str(number), row.project, run=row.name)
        return number

    @contextlib.contextmanager
    def _creating(
        self,
        row: Run,
        config: RunConfig,
        beside: Path | None,
        upload: Mapping[str, bytes] | None,
        modules: Mapping[str, bytes] | None,
    ) -> Iterator[dict[str, Any]]:
        """Create a run's journal with its code, and fill in its row, which the block stores. Yield facts to audit."""
        task = str(config.task["name"])
        code = config.code
        if config.measure and config.measure.models and not beside and not upload:
            code = None  # the model's code is complete, and a remote user must not name files at the centre
            beside, upload = self._code_of(Path(config.measure.models[0]), task)
        needs_module = ":" in task and not upload
        files = modules or {}
        if needs_module and not files:
            files = plugins.module_files(task, beside, code=code)
        if needs_module and not files:
            raise ConfigError(
                f"task.name is {task!r}, and its module was not submitted",
                hint="put the module next to the run file, and submit both with fl run start FILE",
            )
        outline = of_source(task, upload or files)
        if outline.holds_data:
            raise not_deployable()
        check_methods(config, outline)
        check_strategy(config, outline)
        config = with_task_directions(config, outline)
        config = with_resolved_overlap(config, outline)
        config = with_task_study(config, outline)
        config = with_drawn_seed(config)  # only here, so that a repeated request stays the same
        with self._new_directory(config.run.name) as journal:
            journals.create_in(journal, config)
            strategy_files = plugins.local_module_files(str(config.strategy["name"]), beside)
            plugins.write_files({**files, **strategy_files}, journal / plugins.MODULES_DIRECTORY)
            facts: dict[str, Any] = uploaded_files.audit_facts(self._context.home, config.run.initial_model)
            if upload:
                uploads.save(upload, journal)
                facts["upload"] = {"sha256": uploads.digest(upload), "files": len(upload)}
            row.name = journal.name
            row.title = config.run.name
            row.kind = "run"
            row.config = json.dumps(stored_paths.contract(config.to_dict(), self._context.home.root), sort_keys=True)
            row.rounds_wanted = config.run.rounds if config.kind.has_rounds else 0
            row.dataset = config.run.dataset or ""
            row.purpose = config.run.purpose or ""
            yield facts

    def validate(
        self,
        actor: Actor,
        wanted: str | Mapping[str, Any],
        project: str,
        *,
        beside: Path | None = None,
        upload: Mapping[str, bytes] | None = None,
    ) -> RunConfig:
        """Validate and authorise a run file, and make its paths absolute. Arguments and errors as for ``submit``."""
        root = self._context.home.root
        # Expanded first, so that the paths that are authorised are those that the run uses.
        config = RunConfig.from_dict(stored_paths.expand(RunConfig.from_dict(_tables(wanted)).to_dict(), root))
        if upload is not None:
            self._check_upload(actor, config, upload)
        config = self._authorised(actor, project, self._with_moved_models(actor, config, beside))
        config = journals.validate_config(config, beside or self._context.home.path.resolve())
        if config.kind.has_rounds and ":" not in config.task["name"]:
            row_filter.refuse_network(config.task.get("filter"))
        uploaded_files.check_model(self._context.home, config.run.initial_model)
        self._check_app_models(config)
        check_models_are_complete(config)
        return config

    def select_sites(self, config: RunConfig, project: str, sites: Mapping[str, str]) -> RunConfig:
        """Restrict a run to the sites that have the labels ``sites`` and offer its dataset.

        Raises:
            ConfigError: If there is no such site.
        """
        if sites:
            chosen = dataclasses.replace(config.round, sites=self._sites_with_labels(sites, config.round.sites))
            config = dataclasses.replace(config, round=chosen)
        if config.measure and config.measure.models:
            with self._context.store.read() as session:
                selected = selected_sites(session, config.run.dataset, project, config.round.sites)
            selected = tuple(site for site in selected if site not in (config.evaluation.external_sites or ()))
            measure = dataclasses.replace(config.measure, selected_sites=selected or None)
            config = dataclasses.replace(config, measure=measure)
        if config.run.dataset:
            with self._context.store.read() as session:
                offering = sites_offering(session, config.run.dataset, project, config.round.sites)
            config = dataclasses.replace(config, round=dataclasses.replace(config.round, sites=offering))
        return config

    def check_site_count(self, config: RunConfig, project: str) -> None:
        """Refuse a masked run for one or two sites, given the result of ``select_sites``.

        A centre without any such site accepts the run, which waits for them, because no setting would let it start.
        """
        site_minimum.check_listed(config)
        external = config.evaluation.external_sites or ()
        if external or (config.has_masked_sums and not config.round.sites):
            with self._context.store.read() as session:
                offering = selected_sites(session, config.run.dataset, project, ())
            if not config.measure and (absent := next((site for site in external if site not in offering), None)):
                raise ConfigError(
                    f"evaluation.external_sites names {absent}, but no such site offers the run's dataset",
                    hint="fl server site list",
                    key="evaluation.external_sites",
                )
        if config.has_masked_sums and not config.round.sites:
            enrolled = [site for site in offering if site not in external]
            if enrolled:
                site_minimum.check(config, len(enrolled), "enrol more sites")

    def submit_app(
        self,
        actor: Actor,
        directory: Path,
        changes: Mapping[str, bool | int | float | str],
        *,
        dataset: str | None = None,
        purpose: str | None = None,
        idempotency: Idempotency | None = None,
        **submission: Unpack[Submission],
    ) -> str:
        """Queue an unmodified Flower app from a directory on the centre's host. Its code is trusted.

        Args:
            actor: The submitter.
            directory: The app, with its ``pyproject.toml``.
            changes: Overrides of the app's run config.
            dataset: The dataset that the app uses at each site; unset for each site's default dataset.
            purpose: Why the data is needed, for the sites' owners.
            idempotency: The request's key. If the user has used it, ``Idempotency.check_unused`` raises its errors.
            submission: The run's project, priority, sites, start, tags and note.

        Returns:
            The run's name.

        Raises:
            ConfigError: If the directory is not a Flower app, an override names an unknown key, or no site offers
                the dataset.
            StorageError: If the app bundle cannot be written.
        """
        app = fab.prepared(directory, changes, secagg=self._context.home.secagg)
        return self._enqueue_app(actor, app, submission, dataset, purpose, idempotency, is_uploaded=False)

    def submit_bundle(
        self,
        actor: Actor,
        bundle: bytes,
        changes: Mapping[str, bool | int | float | str],
        *,
        dataset: str | None = None,
        purpose: str | None = None,
        idempotency: Idempotency | None = None,
        **submission: Unpack[Submission],
    ) -> str:
        """Queue an uploaded Flower App Bundle, whose ServerApp runs confined. See ``submit_app`` for the rest.

        The bundle of the user who started ``fl up`` is trusted, as the same app's directory would be.

        Raises:
            MissingPermissionError: If the user may not submit code.
            ConfigError: If the bundle is invalid, or this centre cannot confine it.
        """
        is_trusted = actor.via == "cli" and self._context.home.is_local_federation
        if not is_trusted:
            self._check_may_upload(actor, "app")
        app = fab.uploaded(bundle, changes, secagg=self._context.home.secagg)
        return self._enqueue_app(actor, app, submission, dataset, purpose, idempotency, is_uploaded=not is_trusted)

    def pause(self, actor: Actor, name: str) -> None:
        """Pause a run.

        Raises:
            BusyError: If the run's state does not allow it, or the run could not be resumed.
        """
        with self._context.store.read() as session:
            if reason := _run(session, name).resume_disabled:
                raise BusyError(f"run {name} cannot be paused: {reason}", hint=f"fl run stop {name}")
        self._transition(actor, name, "pause")

    def stop(self, actor: Actor, name: str) -> None:
        """Stop a run; raises ``BusyError`` if its state does not allow it."""
        self._transition(actor, name, "stop")

    def resume(self, actor: Actor, name: str, *, reset_missing_state: bool = False) -> None:
        """Queue a paused, stopped or failed run again.

        Args:
            actor: The user.
            name: The run.
            reset_missing_state: Let a site that lacks its state of the rounds so far continue with an empty one.

        Raises:
            ConfigError: If the run names something that its project may no longer use, or has no state to reset.
            MissingPermissionError: If its code was uploaded, and its submitter may no longer submit code.
            BusyError: If the run's state does not allow it, or it is a Flower app that cannot be replayed.
        """
        with self._context.store.read() as session:
            run = _run(session, name)
            next_state(cast(State, run.state), "resume", run=name)
            check_not_archived(session, run.project)
            if run.has_journal and (reason := run.resume_disabled):
                raise BusyError(f"run {name} cannot be resumed: {reason}", hint="submit the app again")
        self._authorise_again(actor, name)
        facts = {}
        if reset_missing_state:
            self._allow_state_reset(actor, run)
            facts["reset_missing_state"] = True
        self._transition(actor, name, "resume", **facts)

    def _allow_state_reset(self, actor: Actor, run: Run) -> None:
        """Journal the choice before the run is queued, because its ServerApp then holds the journal."""
        directory = self._context.home.runs / run.name
        if not (
            run.has_journal if run.is_app else missing_state.is_possible(RunConfig.from_dict(load_config(directory)))
        ):
            raise ConfigError(
                f"run {run.name} has no site state to reset", hint="resume it without --reset-missing-state"
            )
        with Journal(directory) as journal:
            missing_state.allow_reset(journal, actor.who)

    def default_project(self, wanted: str | Mapping[str, Any], visible: Visible) -> str:
        """The project of a run whose request names none.

        An evaluation or vote belongs to its model's project, so that other projects do not see the result. Any
        other run belongs to the user's only project, or else to ``default``.

        Raises:
            ConfigError: If the run file is invalid.
        """
        tables, home = _tables(wanted), self._context.home
        measure = RunConfig.from_dict(tables).measure if "measure" in tables else None
        if measure and measure.models and (model := resolve(home, measure.models[0])):
            with self._context.store.read() as session:
                run = run_of_model(session, home, model)
                if run is not None and (visible is None or run.project in visible):
                    return run.project
        return only_project(visible)

    def continue_without(self, actor: Actor, name: str, sites: Collection[str]) -> None:
        """See ``final_steps.continue_without``."""
        final_steps.continue_without(self._context, actor, name, sites)

    def record_download(self, actor: Actor, run: Run, **facts: object) -> None:
        """Audit a download of a run's files. Call it before sending the first byte."""
        with self._context.store.write() as session:
            audit.append(session, actor, "run.download", run.name, after={"project": run.project, **facts})
        self._context.live.publish("audit", run.name)

    def _enqueue_app(
        self,
        actor: Actor,
        app: tuple[bytes, str, dict[str, bool | int | float | str]],
        submission: Submission,
        dataset: str | None,
        purpose: str | None,
        idempotency: Idempotency | None,
        *,
        is_uploaded: bool,
    ) -> str:
        """Create the journal of an app from ``server.flower.fab``, and queue it."""
        row, labels = _new_run(**submission), submission.get("sites") or {}
        check_study(dataset, purpose)
        (bundle, title, overrides), home = app, self._context.home
        row.dataset, row.purpose = dataset or "", purpose or ""
        if fab.SECAGG_KEY in overrides:  # the launcher expands it; other values also go to the sites
            overrides = {**overrides, fab.SECAGG_KEY: state_directory.contract(overrides[fab.SECAGG_KEY], home.root)}
        settings = AppRun(
            app=title,
            run_config={**_declared_run_config(bundle), **overrides},
            sites=self._app_sites(row, labels),
            is_confined=is_uploaded,
            replay_limit_bytes=int(server_config(home).apps.replay_limit_gib * 1024**3),
        )
        with self._new_directory(title.rpartition("/")[2][:64]) as folder:
            settings.create_journal(folder).close()
            write_atomic(folder / BUNDLE, bundle)
            row.name, row.title, row.kind, row.lines = folder.name, title[:128], "app", 1
            row.config, row.app_digest = json.dumps(overrides, sort_keys=True), hashlib.sha256(bundle).hexdigest()
            facts: dict[str, Any] = {"app": title, **({"sites": dict(labels)} if labels else {})}
            if is_uploaded:
                facts["upload"] = {"sha256": row.app_digest, "size_bytes": len(bundle)}
            self._enqueue(actor, row, facts, idempotency)
        return folder.name

    def _app_sites(self, run: Run, labels: Mapping[str, str]) -> tuple[str, ...] | None:
        """Select an app's sites as for a run file. The scheduler narrows them to those that admit its project."""
        sites = self._sites_with_labels(labels, ()) if labels else None
        self._refuse_outdated_sites(run.dataset, run.project, sites or ())
        with self._context.store.read() as session:
            if run.dataset:
                return sites_offering(session, run.dataset, run.project, sites or ())
            if sites or session.scalar(select(Site.id).where(Site.state == "active").limit(1)):
                sites_offering(session, DEFAULT_DATASET, run.project, sites or ())  # or the app would wait for ever
        return sites

    def _refuse_outdated_sites(self, dataset: str | None, project: str, candidates: Collection[str]) -> None:
        """Refuse a new run that is meant for a site that would get none of its requests."""
        with self._context.store.read() as session:
            sites = outdated_sites(session, dataset, project, candidates)
        if sites:
            them = "it" if len(sites) == 1 else "them"
            raise ConfigError(
                f"{site_revisions.describe(sites)}, and would get no request of this run",
                hint=f"upgrade {them} ({handshake.SITE_STEP}), or select the other sites with round.sites or --label",
            )

    def _check_roster(self, config: RunConfig, project: str) -> None:
        with self._context.store.read() as session:
            sites = selected_sites(session, config.run.dataset, project, config.round.sites)
        needed = min_sites_online(config.round, 0)
        check_roster(self._context.registrar.rosters, sites, needed=needed, now_s=self._context.now())

    def _enqueue(self, actor: Actor, row: Run, facts: Mapping[str, Any], idempotency: Idempotency | None) -> None:
        with self._context.store.write() as session:
            self._insert(session, actor, row, facts, idempotency)
        self._context.publish("run", row.name, row.project, state="queued")

    def _insert(
        self, session: Session, actor: Actor, row: Run, facts: Mapping[str, Any], idempotency: Idempotency | None
    ) -> None:
        """Insert a new run and its audit log entry."""
        row.state, row.submitted_by, row.submitted_s = "queued", actor.who, self._context.now()
        row.changed_s = row.submitted_s
        details = {"project": row.project, "priority": row.priority, "start_s": row.start_s, **facts}
        optional = {"dataset": row.dataset, "purpose": row.purpose, "tags": row.tag_list, "note": row.note}
        details |= {key: value for key, value in optional.items() if value}
        if idempotency:
            idempotency.check_unused(session, actor.who)
            row.idempotency_key, row.request_digest = idempotency.key, idempotency.request_digest
        check_not_archived(session, row.project)
        session.add(row)
        audit.append(session, actor, "run.start", row.name, after=details)
        references.check_models_exist(session, self._context.home, row)  # reads the digest in that record
        submitting.unmark_after_commit(session, self._context.home.runs / row.name)

    @contextlib.contextmanager
    def _new_directory(self, title: str) -> Iterator[Path]:
        """Create the directory of a run that the block stores, and remove it if the run was not stored."""
        runs = self._context.home.runs.resolve()
        runs.mkdir(exist_ok=True)
        directory = journals.create_directory(runs, title)
        try:
            with writing(directory):
                submitting.mark(directory)
                yield directory
        except BaseException as err:
            if not (isinstance(err, StorageError) and self._may_be_stored(directory.name)):
                submitting.remove_directory(directory)
            raise

    def _may_be_stored(self, name: str) -> bool:
        """Ask the store, because a commit may succeed although its response is lost."""
        try:
            with self._context.store.read() as session:
                return session.scalar(select(Run.number).where(Run.name == name)) is not None
        except StorageError:
            return True  # retention removes the directory if the run was not stored

    def _transition(self, actor: Actor, name: str, trigger: Trigger, **facts: object) -> None:
        with self._context.store.write() as session:
            row = _run(session, name)
            before = cast(State, row.state)
            row.state = next_state(before, trigger, run=name)
            row.changed_s, row.reason = self._context.now(), f"{trigger} requested by {actor.who}"
            if row.state in ("stopped", "paused"):
                row.finished_s = self._context.now() if row.state == "stopped" else None
            elif trigger == "resume":
                references.check_models_exist(session, self._context.home, row)
                row.finished_s = None
            after = {"state": row.state, **facts}
            audit.append(session, actor, f"run.{trigger}", name, before={"state": before}, after=after)
        self._context.publish("run", name, row.project, state=row.state)

    def _sites_with_labels(self, labels: Mapping[str, str], candidates: Collection[str]) -> tuple[str, ...]:
        """Return the sites that have all the labels now. The run stores their ids, so resuming keeps the selection."""
        with self._context.store.read() as session:
            rows = session.execute(select(Site.id, Site.labels).where(Site.state != "revoked").order_by(Site.id)).all()
        found = [
            site
            for site, labels_json in rows
            if labels.items() <= json.loads(labels_json).items() and (not candidates or site in candidates)
        ]
        if not found:
            selector = ", ".join(f"{key}={value}" for key, value in sorted(labels.items()))
            raise ConfigError(
                f"no site has the labels {selector[:200]}", hint="add one: fl server site label SITE KEY=VALUE"
            )
        return tuple(found)

    def _code_of(self, model: Path, task: str) -> tuple[Path | None, dict[str, bytes]]:
        """The directory of modules, or else the upload, of the run that produced a model.

        An upload stays an upload whoever evaluates the model, so that it never becomes trusted code.
        """
        with self._context.store.read() as session:
            run = run_of_model(session, self._context.home, model)
        if run is None:
            return None, {}
        home = self._context.home
        journal = (home.runs / run.name).resolve()
        if run.state == DELETED or not retained_files.code_files(journal):  # a backup may have left the journal out
            journal = retained_files.retained_code(home, run.name).resolve()
        if ":" in task and (upload := uploads.load(journal)):
            uploads.check(task, upload)
            return None, upload
        saved_modules = journal / plugins.MODULES_DIRECTORY
        return saved_modules if saved_modules.is_dir() else None, {}

    def _check_app_models(self, config: RunConfig) -> None:
        """Refuse a Flower app's model that a task cannot load. Unlike a run file's, it may have any data types."""
        for path in filter(None, (config.run.initial_model, *(config.measure.models if config.measure else ()))):
            with self._context.store.read() as session:
                run = run_of_model(session, self._context.home, Path(path))
            if run is None or not run.is_app:
                continue
            try:
                with ArrayFile(Path(path)):
                    pass
            except JournalError:
                raise ConfigError(
                    f"a run file cannot use {Path(path).name} of {run.name}: it is not a safetensors file of float32",
                    hint="download the model, and convert its arrays to the task's parameters",
                ) from None

    def _check_may_upload(self, actor: Actor, kind: str, *, config: RunConfig | None = None) -> None:
        with self._context.store.read() as session:
            permissions = permissions_of(session, actor.who)
        if actor.via != "cli" and not (permissions and permissions.may_submit_code):
            raise _may_not_submit_code(actor.who, kind)
        uploaded_tasks.check_confinement(self._context.home, kind, config=config)

    def _check_upload(self, actor: Actor, config: RunConfig, upload: Mapping[str, bytes]) -> None:
        self._check_may_upload(actor, "task", config=config)
        task, strategy = str(config.task["name"]), str(config.strategy["name"])
        uploads.check(task, upload)
        if config.code and (config.code.files or config.code.requirements) and manifest.FILE not in upload:
            raise ConfigError(
                f"[code] lists files or requirements, but the upload has no {manifest.FILE}",
                hint="submit the run with fl run start or fl.connect().submit, which collect the project",
            )
        if config.kind.runs_task_at_centre:
            raise ConfigError(
                f"task.name is {task[:200]!r}, but {config.kind.noun} cannot be uploaded, because it runs unconfined",
                hint="ask an admin to review it and to submit it on the centre's host, with fl run start FILE",
            )
        if ":" in strategy and _top_level_module(strategy) == _top_level_module(task):
            raise ConfigError(
                f"strategy.name is {strategy[:200]!r}, but a strategy cannot be uploaded, because it runs unconfined",
                hint="use a built-in or Flower strategy, or ask an admin to install this one at the centre",
            )

    def _with_moved_models(self, actor: Actor, config: RunConfig, beside: Path | None) -> RunConfig:
        home = self._context.home
        with self._context.store.read() as session:
            permissions = permissions_of(session, actor.who)
            visible = None if actor.via == "cli" else permissions.visible if permissions else ()
            return references.follow_moved_models(session, home, config, beside or home.path, visible)

    def _authorised(self, actor: Actor, project: str, config: RunConfig) -> RunConfig:
        """Authorise what a new run names. The local operator can read the centre's files anyway."""
        if actor.via == "cli":
            return config
        with self._context.store.read() as session:
            permissions = permissions_of(session, actor.who) or Permissions(is_admin=False, visible=())
            return RunAuthoriser(session, self._context.home, project, permissions).authorise(config)

    def _authorise_again(self, actor: Actor, name: str) -> None:
        """Check a run against the current grants and its submitter's current permissions before it is resumed.

        Runs that the local operator or an admin submitted, or resumes, are exempt.
        """
        if actor.via == "cli":
            return
        home = self._context.home
        with self._context.store.read() as session:
            run = _run(session, name)
            submitter, requester = permissions_of(session, run.submitted_by), permissions_of(session, actor.who)
            if submitter is None or submitter.is_admin or (requester and requester.is_admin):
                return
            if run.is_app:  # a remote user's app was uploaded; the scheduler applies the current grants
                if not submitter.may_submit_code:
                    raise _may_not_submit_code(run.submitted_by, "app")
                return
            is_query = run.run_kind.is_query  # may reuse the upload of the model's run
            if (home.runs / name / uploads.FILE).exists() and not is_query and not submitter.may_submit_code:
                raise _may_not_submit_code(run.submitted_by, "task")
            try:
                tables = load_config(home.runs / name)  # its model path is valid even if the directory moved
            except JournalError:
                tables = json.loads(run.config)
            authoriser = RunAuthoriser(session, home, run.project, submitter, require_models=False)
            authoriser.authorise(RunConfig.from_dict(tables))


def _new_run(
    project: str = "default",
    priority: int = 0,
    sites: Mapping[str, str] | None = None,
    start_s: float = 0.0,
    tags: Collection[str] = (),
    note: str = "",
) -> Run:
    """Validate a ``Submission``, and return a row with its options or their defaults."""
    check_project(project)
    row = Run(project=project, priority=priority, start_s=start_s, tags=stored_tags(tags), note=check_note(note))
    row.sites = json.dumps(dict(sites or {}), sort_keys=True)
    return row


def only_project(visible: Visible) -> str:
    """Return a user's project if they have exactly one, and otherwise ``default``."""
    return next(iter(visible)) if visible is not None and len(visible) == 1 else "default"


def _may_not_submit_code(user: str, kind: str) -> MissingPermissionError:
    return MissingPermissionError(
        f"{user} does not have the permission to submit a {'Flower app' if kind == 'app' else 'custom task'}",
        hint=f"ask an admin to run: fl server user grant {user} submit-code",
    )


def _declared_run_config(bundle: bytes) -> dict[str, Any]:
    """Return the default run config of a validated bundle."""
    with zipfile.ZipFile(io.BytesIO(bundle)) as archive:
        project = parse_toml(archive.read("pyproject.toml").decode("utf-8-sig"), "the app's pyproject.toml")
    return dict(fab.flattened(project["tool"]["flwr"]["app"].get("config", {})))


def _top_level_module(import_path: str) -> str:
    return import_path.partition(":")[0].partition(".")[0]


def _tables(run_file: str | Mapping[str, Any]) -> dict[str, Any]:
    if not isinstance(run_file, str):
        return dict(run_file)
    return parse_toml(run_file, "the run file")


def _run(session: Session, name: str) -> Run:
    row = session.scalar(select(Run).where(Run.name == name))
    if row is None:
        raise ConfigError(f"no run {name[:128]}", hint="fl run list")
    check_not_deleted(row)
    return row
