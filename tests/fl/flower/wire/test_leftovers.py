"""Removing finished runs from a SuperLink database that Flower's own code has filled and continues to use."""

import contextlib
import hashlib
import shutil
import sqlite3

import pytest
from flwr.common.serde import context_to_proto
from flwr.proto.runtime_pb2 import PushTaskOutputRequest
from flwr.superlink.servicer.runtime.runtime_handlers import push_task_output

from fl.flower.wire import leftovers
from tests.support.retention import row_counts, submit
from tests.support.superlink_state import SuperLink, state_in

NOT_OF_A_RUN = {
    *("alembic_version", "sqlite_sequence", "node", "nonce_store", "objectstore_locks"),
    *("connector", "connector_oauth_session"),
}
WITH_THEIR_PARENTS = {"objects", "object_children", "object_push_session_pending", "object_push_session_roots"}


@pytest.fixture(scope="module")
def made(tmp_path_factory):
    path = tmp_path_factory.mktemp("made") / "state.db"
    state_in(path)
    return path


@pytest.fixture
def superlink(made, tmp_path):
    return SuperLink(shutil.copyfile(made, tmp_path / "state.db"))


def remove(superlink, *run_ids, is_submitting=False):
    return leftovers.remove_runs(superlink.path, superlink.path.parent, run_ids, lambda: is_submitting)


def installed(superlink, fab):
    app = superlink.path.parent / "apps" / hashlib.sha256(fab).hexdigest()
    app.mkdir(parents=True)
    return app


def test_every_table_of_flower_is_cleaned_or_known_not_to_belong_to_a_run(made):
    with contextlib.closing(sqlite3.connect(made)) as db:
        by_column = leftovers._tables_by_column(db)
    cleaned = {table for column in ("run_id", "task_id", "series_id", "fab_hash") for table in by_column[column]}
    assert {table for tables in by_column.values() for table in tables} - cleaned <= NOT_OF_A_RUN | WITH_THEIR_PARENTS


def test_a_removed_run_leaves_no_row_and_another_run_continues(superlink):
    message_id, other = superlink.send(), superlink.run
    before = row_counts(superlink.path)
    superlink.run = submit(superlink.state, {"journal": "old"}, is_finished=False)
    superlink.send()  # its content is the same object as that of the other run's message
    superlink.send(group_id="unanswered")
    app = installed(superlink, b"bundle")
    assert row_counts(superlink.path).keys() > before.keys()

    assert remove(superlink, superlink.run)
    assert row_counts(superlink.path) == before
    assert not any(app.parent.iterdir())
    superlink.run = other
    (message,) = superlink.given()
    assert superlink.state.object_store.get_object_tree(message_id).children
    superlink.answer(message)
    assert len(superlink.replies(message_id)) == 1


def test_a_context_that_flower_stores_after_the_removal_goes_with_the_next_one(superlink, monkeypatch):
    state = superlink.state
    before = row_counts(superlink.path)
    (run,) = state.get_run_info(run_ids=[submit(state, {}, is_finished=False)])
    (task,) = state.get_tasks(task_ids=[run.primary_task_id])
    context = context_to_proto(state.get_run_series_context(run.series_id))
    store_context = state.set_run_series_context

    def remove_and_store(*arguments):
        assert [stored.run_id for stored in leftovers.stored_runs(superlink.path) if stored.is_finished] == [run.run_id]
        assert remove(superlink, run.run_id)
        store_context(*arguments)

    monkeypatch.setattr(state, "set_run_series_context", remove_and_store)
    push_task_output(PushTaskOutputRequest(context=context, sub_status="completed"), state, task)
    assert row_counts(superlink.path) == before | {"series_context": 2}
    assert remove(superlink)
    assert row_counts(superlink.path) == before


def test_a_fab_stays_while_a_run_uses_it_or_is_being_submitted(superlink):
    first, second = (submit(superlink.state, {}) for _ in range(2))
    app = installed(superlink, b"bundle")
    assert remove(superlink, first)
    assert not remove(superlink, second, is_submitting=True)
    assert app.is_dir()
    assert superlink.state.get_fab(app.name).content == b"bundle"
    assert [run.run_id for run in superlink.state.get_run_info(run_ids=[first, second])] == [second]
    assert remove(superlink, second, first)
    assert superlink.state.get_fab(app.name) is None


def test_stored_runs_have_their_unsigned_id_config_and_status(superlink):
    finished = {submit(superlink.state, {"journal": "a"}) for _ in range(8)}
    found = {run.run_id: (run.config, run.is_finished) for run in leftovers.stored_runs(superlink.path)}
    assert found == {superlink.run: ({}, False), **dict.fromkeys(finished, ({"journal": "a"}, True))}
    assert leftovers.stored_runs(superlink.path.with_name("missing.db")) == []
