"""Gives the models that releases up to 0.5.0 registered the differential privacy that holds with their ancestors.

Their files have no guarantee in the header, and their journals may be deleted, so it is derived from the store.
"""

from __future__ import annotations

import json

from sqlalchemy import select
from sqlalchemy.orm import Session

from fl.aggregation import ancestry
from fl.config import to_dict
from fl.journal import stored_paths
from fl.journal.state import RunState
from fl.privacy.guarantee import Guarantee
from server.home import Home
from server.store import model_parents
from server.store.tables import Metric, Model, Run


def record(session: Session, home: Home, run: Run, state: RunState | None) -> None:
    """Store the guarantees of a run's models in their cards, and beside their copies for later warm starts."""
    if run.is_app:
        if state is not None:
            lineage = run.app_summary.get("lineage", {})
            run.update_app_summary(lineage=lineage | {"epsilon": ancestry.epsilon_of_app(state)})
        return
    for model in session.scalars(select(Model).where(Model.run == run.number)).all():
        if guarantee := _of_round(session, home, run, model.round):
            model.provenance = json.dumps(json.loads(model.provenance or "{}") | {"guarantee": to_dict(guarantee)})
            copy = home.models / f"{model.number}.safetensors"
            if copy.is_file():
                ancestry.keep(guarantee, copy)


def _of_round(session: Session, home: Home, run: Run, number: int) -> Guarantee | None:
    """Return the guarantee of a round's model. A loop, because a pipeline may have hundreds of generations."""
    generations = []
    while run.run_file.get("privacy") and (epsilon := _spent(session, run, number)) is not None:
        generations.append((run, epsilon))
        parents = model_parents.parents_of(session, run)
        if not parents:
            return _composed(generations, ancestry.at_start(stored_paths.expand(run.run_file, home.root)))
        run, number = parents[0].run, parents[0].round
    return _composed(generations, None) if generations else None


def _composed(generations: list[tuple[Run, float]], start: Guarantee | None) -> Guarantee | None:
    """Compose runs and their ε, newest first. ``start`` is that of the oldest one's initial model, if it has one."""
    guarantee = None
    for run, epsilon in reversed(generations):
        untrained = ancestry.untrained(run.run_file)
        guarantee = (start or untrained.continuing(guarantee)).after_epsilon(epsilon, untrained.protects)
        start = None
    return guarantee


def _spent(session: Session, run: Run, number: int) -> float | None:
    is_epsilon = (Metric.place == "training") & (Metric.name == "epsilon")
    return session.scalar(select(Metric.value).where(Metric.run == run.number, Metric.round == number, is_epsilon))
