"""A site with approvals enabled, and the requests and bundles that reach it."""

import dataclasses
import hashlib
import json

from edge.home import Home
from edge.owner import closed_policy
from edge.owner.approvals import decide, store
from edge.owner.approvals.records import Coverage
from edge.owner.datasets import Dataset
from edge.request import SiteRequest
from fl.flower.records import RunFileJob
from fl.flower.wire import bundles
from fl.policy.loader import Policy
from fl.protocol.operations import Train
from fl.protocol.protection import declared
from fl.protocol.study import Study
from server.flower.runs import PYPROJECT
from tests.support.rounds.hospitals import TASK

POLICY = """version = 3
data = { min_rows = 1, selections = "any", holdouts = "any" }
secagg.unmasked = "allow"
[approvals]
hold_small_changes = false
"""
"""Code, columns, projects, analyses and filters wait for the owner. Other selections and unmasked results do not."""
GAP = "the column crp is not among the dataset's columns"
TRAIN = Train().request(round=1, attempt=1, seed=1)
MASKED = Train().request(round=1, attempt=1, seed=1, stage="mask")
BUILTIN_BUNDLE = bundles.pack({"pyproject.toml": PYPROJECT.encode()})


def a_home(path, policy=POLICY):
    path.mkdir(parents=True, exist_ok=True)
    (path / "site.toml").write_text('id = "berlin"\ngateways = ["127.0.0.1:1"]\n')
    (path / "policy.toml").write_text(policy)
    closed_policy.write(Home(path), closed_policy.Record())
    return Home(path)


def task_bundle(files):
    """The bundle that the centre generates for a custom task."""
    return bundles.pack({"pyproject.toml": PYPROJECT.encode(), **files})


def a_request(request=TRAIN, task=TASK, *, tables=None, bundle=BUILTIN_BUNDLE, run_id=1, **claims):
    """A request of a run file; ``tables`` has its ``[secagg]`` and ``[privacy]``."""
    study = {"run": "run-1", "project": "sepsis", "submitter": "eve", "purpose": "Predict urgent cases"} | claims
    return SiteRequest(
        study=Study.from_json(json.dumps({"protection": declared(tables or {}), **study})),
        run_id=run_id,
        message_type="train",
        app_digest=hashlib.sha256(bundle).hexdigest(),
        bundle=bundle,
        is_run_file=True,
        is_builtin=bundle == BUILTIN_BUNDLE and ":" not in task["name"],
        job=RunFileJob(request=request, task=json.loads(json.dumps(task)), training={}),
    )


def an_app_request(bundle, **run_config):
    digest = hashlib.sha256(bundle).hexdigest()
    return SiteRequest(
        study=Study(project="sepsis"),
        run_id=1,
        message_type="train",
        app_digest=digest,
        bundle=bundle,
        run_config=run_config,
    )


def ask(home, request, gaps=(GAP,), dataset="heart", **options):
    return decide(home, Policy.from_file(home.policy), request, Dataset(name=dataset, path=home.path), gaps, **options)


def store_decision(home, entry, decision):
    """Store a decision with any times. An approval covers the study's last request."""
    if decision.verdict == "approved":
        notes = entry.notes
        coverage = Coverage(gaps=frozenset(notes.gaps), dataset_id=notes.dataset_id, path=notes.path)
        decision = dataclasses.replace(decision, coverage=coverage)
    store.write_decision(home, entry.scope, decision)
