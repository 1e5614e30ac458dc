"""Pipelines with executions in given states, for the tests of what reads them."""

import json

from sqlalchemy import select

from server.store import pipelines
from server.store.tables import Run, StageRun
from tests.support import control_planes

TRAINING = {
    "run": {"task": {"name": "digits"}},
    "schedule": "0 20 * * FRI",
    "min_new_data": 0.05,
    "gate": {"sites": {"accuracy": {"at_least": 0.9}}},
    "promote": "production",
    "release": {},
}


def apply(control_plane, name="sepsis", project="default", **changes):
    definition = {key: value for key, value in (TRAINING | changes).items() if value is not None}
    control_plane.actions.pipelines.apply(control_planes.OPERATOR, project, {name: definition})


def execute(control_plane, state, name="sepsis", project="default", *, reason="", accuracy=None, run=None, **columns):
    """Trigger a pipeline, and move its execution to a state without running it. ``run`` is its training run."""
    row, _ = control_plane.actions.pipelines.trigger(control_planes.OPERATOR, name, project=project)
    with control_plane.store.write() as session:
        execution = pipelines.execution_in_state(session, pipelines.find(session, project, name), "running")
        if accuracy is not None:
            verdict = {"where": "sites", "metric": "accuracy", "wanted": "at least 0.9", "words": f"{accuracy:.4f}"}
            execution.verdict = json.dumps([verdict | {"found": accuracy, "holds": accuracy >= 0.9, "warnings": []}])
            execution.metrics = json.dumps({"accuracy": accuracy, "loss": 1 - accuracy, "auroc": None})
        for column, value in columns.items():
            setattr(execution, column, value)
        if run:
            number = session.scalar(select(Run.number).where(Run.name == run))
            session.add(StageRun(run=number, execution=execution.id, stage="train", is_awaited=False))
        if state in pipelines.UNFINISHED:
            execution.state = state
        else:
            pipelines.finish_execution(session, execution, state, reason, now_s=execution.created_s + 60)
    return row.number
