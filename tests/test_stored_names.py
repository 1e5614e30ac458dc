"""Names that stored digests, journals and pod commands contain. ``stored-names.json`` is the output of release 0.5.0.

If one of these tests fails, approvals, ledgers or interrupted runs no longer match. Change the code, and not the file.
"""

import dataclasses
import hashlib
import importlib.util
import json
import pkgutil
from pathlib import Path

import pytest

from fl.config import task_specs
from fl.flower import signing
from fl.flower.apps.resume.object_graph import ObjectGraph
from fl.journal import events
from fl.policy.fits import hashed_options
from fl.privacy.terms import Terms
from fl.tasks import create
from tests.support import stored_states

STORED = json.loads((Path(__file__).parent / "vectors" / "stored-names.json").read_text())


def in_order(text):
    """A digest sorts the keys, but tells 1 from 1.0."""
    return json.dumps(json.loads(text), sort_keys=True)


@pytest.mark.parametrize("name", STORED["tasks"])
def test_a_built_in_task_keeps_the_class_name_and_the_options_that_ledgers_hash(name):
    stored = STORED["tasks"][name]
    task = create(name, stored["given"])
    assert type(task).__name__ == stored["class"]
    assert in_order(json.dumps(hashed_options(task), default=repr)) == in_order(stored["options"])
    if name in task_specs.ANALYSES:
        assert task_specs.stored_name(type(task)) == stored["stored_as"]


def test_an_analysis_that_moves_keeps_its_stored_name(monkeypatch):
    moved = type("Moved", (), {"__module__": "fl.elsewhere"})
    assert task_specs.stored_name(moved) == "fl.elsewhere:Moved"
    spec = dataclasses.replace(task_specs.ANALYSES["glm"], path="fl.elsewhere:Moved")
    monkeypatch.setitem(task_specs.ANALYSES, "glm", spec)
    assert task_specs.stored_name(moved) == "fl.analyses.glm:GLM"


def test_every_built_in_analysis_has_a_stored_name_of_its_own():
    assert len({spec.stored_as for spec in task_specs.ANALYSES.values()} - {""}) == len(task_specs.ANALYSES)


def test_the_terms_of_a_private_run_keep_their_keys():
    terms = Terms(epsilon=1.0, delta=1e-5, answers=10, mode="local", clip=1.0, limits={})
    assert terms.digest == hashlib.sha256(STORED["terms"].encode()).hexdigest()


def test_every_event_keeps_its_name_and_its_fields():
    for name, stored in STORED["events"].items():
        assert {field.name for field in dataclasses.fields(events.KINDS[name])} >= set(stored), name


def test_every_event_class_has_a_name_in_the_journal():
    classes = {value for value in vars(events).values() if isinstance(value, type) and issubclass(value, events.Event)}
    assert classes - {events.Event} == set(events.KINDS.values())


def test_the_bundle_of_a_task_keeps_its_digest():
    bundle = signing.task_bundle({"pyproject.toml": signing.TASK_PYPROJECT.encode(), "mine.py": b"x = 1\n"})
    assert hashlib.sha256(bundle).hexdigest() == STORED["bundle"]


@pytest.mark.parametrize("name", ["fl.flower.server_app:app", "fl.flower.client_app:app"])
def test_the_apps_that_stored_bundles_name_exist(name):
    assert name in signing.TASK_PYPROJECT
    assert callable(pkgutil.resolve_name(name))


@pytest.mark.parametrize("module", ["edge.runner.pod_agent", "fl.serving.__main__"])
def test_the_commands_of_pods_exist(module):
    assert importlib.util.find_spec(module)


@pytest.mark.parametrize("release", ["9738fb56", "f28274a1"])
def test_the_pickled_snapshot_of_a_flower_app_still_loads(release):
    """Each release captured its loop's results and a message. The digest of the graph depends on the process."""
    graph = ObjectGraph(None)
    stored = (stored_states.FOLDER / f"{release}.snapshot").read_bytes()
    results, message = graph.restore(graph.capture(None)[:32] + stored[32:])
    assert results.metrics["train", 1]["loss"] == 0.25
    assert message.content["m"]["loss"] == 0.5
