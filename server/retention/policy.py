"""Select the runs and models that the retention policy deletes."""

from __future__ import annotations

import json
from collections import Counter, defaultdict

from sqlalchemy import func, select
from sqlalchemy.orm import Session

from server.home import Home
from server.retention import references
from server.retention.deletion import describe_model, describe_run, models_of
from server.scheduler.states import DELETED, FINISHED
from server.settings.retention import RetentionConfig
from server.store.tables import Model, Run
from server.views.page import Visible, restrict, restrict_projects
from server.views.retention import RetentionPreview

DAY_S = 86_400.0


def expired_runs(session: Session, policy: RetentionConfig, now_s: float, visible: Visible = None) -> list[str]:
    """Return the names of the runs that the policy deletes now, oldest first."""
    if not policy.deletes_runs:
        return []
    finished_s = func.coalesce(Run.finished_s, Run.changed_s)
    query = select(Run.number, Run.name, Run.project, Run.category, Run.tags, finished_s)
    query = restrict(query, visible).where(Run.state.in_(sorted(FINISHED)))
    models = defaultdict(list)
    for run, model in session.execute(
        restrict(select(Run.number, Model.number).join(Model, Model.run == Run.number), visible)
    ):
        models[run].append(model)
    unfinished, newer, expired = references.UnfinishedRuns(session), Counter[tuple[str, str]](), []
    for number, name, project, category, tags, at_s in session.execute(
        query.order_by(finished_s.desc(), Run.number.desc())
    ):
        if policy.keep_tag.lower() in json.loads(tags):
            continue
        newer[project, category] += 1
        is_recent = newer[project, category] <= (policy.keep_last or 0)
        is_young = policy.max_age_days is not None and now_s - at_s < policy.max_age_days * DAY_S
        if not is_recent and not is_young and not unfinished.user_of(references.paths_of_run(name, models[number])):
            expired.append(name)
    return expired[::-1]


def expired_models(
    session: Session, policy: RetentionConfig, now_s: float, visible: Visible = None, runs: frozenset[str] = frozenset()
) -> list[int]:
    """Return the numbers of the models that the policy deletes now, or once ``runs`` are deleted, oldest first."""
    if policy.model_max_age_days is None:
        return []
    query = select(Model.number, Run.name, Run.state).join(Run, Run.number == Model.run).order_by(Model.number)
    query = restrict_projects(query, visible).where(Model.created_s <= now_s - policy.model_max_age_days * DAY_S)
    protected, unfinished = references.protected_models(session), references.UnfinishedRuns(session)
    return [
        number
        for number, run, state in session.execute(query)
        if (state == DELETED or run in runs)
        and number not in protected
        and not unfinished.user_of(references.paths_of_run(run, [number]))
    ]


def preview(
    session: Session, home: Home, policy: RetentionConfig, now_s: float, *, limit: int, visible: Visible = None
) -> RetentionPreview:
    """Return what a policy would delete now. Only the first ``limit`` deletions are described, because that is slow."""
    runs = expired_runs(session, policy, now_s, visible)
    models = expired_models(session, policy, now_s, visible, frozenset(runs))
    deletions = []
    for run in (session.scalars(select(Run).where(Run.name == name)).one() for name in runs[:limit]):
        registered = models_of(session, run)
        deletions.append(describe_run(home, run, [model for model in registered if model.number not in models]))
    for model in (session.get_one(Model, number) for number in models[: limit - len(deletions)]):
        deletions.append(describe_model(home, model, session.get_one(Run, model.run)))
    return RetentionPreview(policy=policy, runs=len(runs), models=len(models), deletions=tuple(deletions))
