"""The retention policy: its settings, what it selects, and that disk use levels off."""

import os
import threading

import pytest

from fl.config import load
from fl.errors import ConfigError
from server.retention import retained_files, worker
from server.settings.retention import RetentionConfig
from tests.support.control_planes import OPERATOR
from tests.support.retention import DAY_S, row_counts
from tests.support.waiting import wait_until

NAMES = ("tagged", "a1", "failed", "query", "x1", "a2", "a3")


@pytest.mark.parametrize(
    "table",
    [
        {"max_age_days": 0},
        {"max_age_days": float("nan")},
        {"model_max_age_days": -1},
        {"keep_last": 0},
        {"keep_tag": ""},
    ],
)
def test_a_setting_that_would_delete_everything_is_refused(table):
    with pytest.raises(ConfigError, match=f"retention.{next(iter(table))}"):
        load(RetentionConfig, table, table="retention")


def fill(centre):
    """Add the runs of ``NAMES``, which finished 7 to 1 days ago."""
    columns = {
        "tagged": {"tags": '["keep"]'},
        "failed": {"state": "failed"},
        "query": {"category": "query"},
        "x1": {"project": "xray"},
    }
    for name in NAMES:
        centre.add_run(name, **columns.get(name, {}))
        centre.now_s += DAY_S


def test_the_policy_selects_by_age_and_count_within_each_project_and_category(centre):
    fill(centre)

    def selected(visible=None, **keys):
        found = centre.actions.retention.preview(RetentionConfig(**keys), limit=50, visible=visible)
        return " ".join(deletion.name for deletion in found.deletions)

    assert selected() == selected(model_max_age_days=1) == ""
    assert selected(max_age_days=2.5) == "a1 failed query x1"
    assert selected(["xray"], max_age_days=2.5) == "x1"
    assert selected(keep_last=1) == "a1 failed a2"
    assert selected(keep_last=1, max_age_days=2.5) == "a1 failed"
    assert selected(keep_last=3, max_age_days=0.5, keep_tag="Other") == "tagged a1"
    assert selected(keep_last=1, model_max_age_days=5.5) == "a1 failed a2 2"


def test_the_thread_applies_a_changed_policy_and_audits_it_although_one_run_cannot_be_deleted(centre, monkeypatch):
    fill(centre)
    centre.actions.models.set_alias(OPERATOR, "production", 3)
    centre.worker.apply_policy()
    assert sorted(os.listdir(centre.home.runs)) == sorted(NAMES)
    centre.set_policy(max_age_days=2.5, model_max_age_days=1)
    worker.RetentionWorker(
        centre.store, centre.home, centre.control_plane.live, is_paused=lambda: True, now=lambda: 1e12
    ).apply_policy()
    assert sorted(os.listdir(centre.home.runs)) == sorted(NAMES)

    retained_files.model_copy(centre.home, 2).mkdir()  # the model of a1 cannot be kept
    monkeypatch.setattr(worker, "PURGE_EVERY_S", 0.01)
    stopped, http = threading.Event(), centre.control_plane.client()
    thread = threading.Thread(target=centre.worker.run, args=(stopped,))
    thread.start()
    try:
        wait_until(lambda: len(http.get("/api/v1/models").json()["items"]) == 5, 120)
    finally:
        stopped.set()
        thread.join()
    assert sorted(os.listdir(centre.home.runs)) == ["a1", "a2", "a3", "tagged"]
    rows = http.get("/api/v1/audit", params={"who": "the retention policy"}).json()["items"]
    assert [row["subject"] for row in reversed(rows)] == ["failed", "query", "x1", "4", "5"]


@pytest.mark.extended
def test_disk_use_levels_off_with_the_policy_and_not_without(centre):
    def growing(days):
        """The directories and files that grow, and the tables that gain rows."""
        before = centre.sizes() | row_counts(centre.home.store)
        for _ in range(days):
            centre.pass_day(1)
        return {
            part
            for part, size in (centre.sizes() | row_counts(centre.home.store)).items()
            if size > before.get(part, 0)
        }

    assert growing(10) >= {"runs/", "superlink/", "store.db", "replies", "metrics", "counters", "models", "uses"}
    centre.set_policy(max_age_days=3, model_max_age_days=5)
    growing(3)
    # What remains is a marker for each run and model, the audit log, and the history, which expires on its own.
    assert growing(10) <= {"store.db", "runs", "deleted_models", "audit", "round_history"}
