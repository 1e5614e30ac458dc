"""The split method of runs and models, and the warnings that reach the centre."""

import dataclasses
import shutil

import numpy as np
import pandas as pd
import pytest
import torch
from torch.utils.data import TensorDataset

from fl.aggregation import data_checks
from fl.arrays import ArrayFile
from fl.data import data_warnings
from fl.errors import RunError
from fl.flower import records
from fl.journal.checkpoint import model_path
from fl.protocol.port import Reply, Request
from fl.protocol.tags import Tag, has_tag
from fl.tasks.base import Site
from fl.tasks.builtin.tabular import Tabular
from fl.tasks.shards import divide
from tests.support.errors import raises_error
from tests.support.rounds.hospitals import answer
from tests.support.rounds.working import measuring, serve

COLUMNS = [f"x{number}" for number in range(12)]
TASK = {"name": "tabular", "target": "ill", "classes": [0, 1], "columns": COLUMNS, "hidden": [64]}
SCALED = {"scale": {name: [5, 3] for name in COLUMNS}}
"""Without it, the sites rebuild their task with the pooled scale, and lose one that a test has replaced."""


def write(folder, *, rows=60, names="abc", change=lambda frame: frame):
    """Sites whose labels are coin flips; more rows leave the first ones as they are."""
    for seed, name in enumerate(names):
        values = np.random.default_rng(seed).integers(0, 10, (rows, 13))
        frame = pd.DataFrame(values[:, 1:], columns=COLUMNS).assign(ill=values[:, 0] % 2)
        (folder / name).mkdir(parents=True, exist_ok=True)
        change(frame.assign(id=[f"{name}{row}" for row in range(rows)])).to_csv(folder / name / "t.csv", index=False)
    return {name: folder / name for name in names}


def run(directory, data, *, task=None, secure=False, replace=None, **tables):
    tables = {"run": {"rounds": 1}, "training": {"max_batches": 1}, "task": TASK | (task or {})} | tables
    config, sites, credentials = measuring(directory, tables, data, secure=secure)
    if replace:
        sites.workers = {name: replace(worker) for name, worker in sites.workers.items()}
    return serve(directory / "run", config, sites, credentials)


def ask(directory, data, *models, question="evaluation", **options):
    run(directory, data, measure={"question": question, "models": list(map(str, models))}, **options)
    return answer(directory / "run")


def model(directory):
    return model_path(directory / "run", 1)


@pytest.mark.parametrize("task", [{}, {"group": "id"}])
def test_a_model_of_coin_flips_stays_at_chance_when_the_data_changes(tmp_path, task):
    data = write(tmp_path / "data", rows=300, names="a")
    training = {"epochs": 60, "batch_size": 300, "optimiser": "adam", "learning_rate": 0.03}
    state = run(tmp_path / "first", data, task=task, training=training, round={"min_online": 1})
    before = state.round(1).evaluated["sites"].metrics["accuracy"]
    write(tmp_path / "data", rows=301, names="a", change=lambda frame: frame.sort_values("x0"))
    after = ask(tmp_path / "later", data, model(tmp_path / "first"), task=task)["models"][0]["metrics"]["accuracy"]
    assert state.round(1).committed.metrics["accuracy"] > 0.8
    assert before < 0.7
    assert after == pytest.approx(before, abs=0.04)


def test_a_warm_start_inherits_the_method_and_warns_that_position_is_not_stable(tmp_path):
    data = write(tmp_path / "data")
    old = run(tmp_path / "old", data, evaluation={"split": "position"})
    assert data_checks.HEADER not in ArrayFile(model(tmp_path / "old")).metadata  # like a file of an earlier release
    child = run(tmp_path / "child", data, run={"rounds": 1, "initial_model": str(model(tmp_path / "old"))})
    assert (old.split, child.split, run(tmp_path / "new", data).split) == ("position", "position", "hash")
    assert child.round(1).evaluated["sites"].num_examples == 36
    assert (child.warnings, child.data_warnings) == ([data_checks.BY_POSITION], {})


def test_a_warm_start_or_comparison_across_methods_warns(tmp_path):
    data = write(tmp_path / "data")
    run(tmp_path / "old", data, evaluation={"split": "position"})
    start = {"rounds": 1, "initial_model": str(model(tmp_path / "old"))}
    assert "split method position" in run(tmp_path / "new", data, run=start, evaluation={"split": "hash"}).warnings[0]
    found = ask(tmp_path / "both", data, model(tmp_path / "old"), model(tmp_path / "new"))
    assert "different split methods (hash, position)" in found["warnings"][0]


@dataclasses.dataclass(frozen=True, kw_only=True)
class Custom(Tabular):
    """Splits as custom tasks of earlier releases do."""

    is_stable: bool = False

    def has_stable_split(self, site):
        return self.is_stable

    def _at_site(self, site, part):
        frame = pd.read_csv(site.data_dir / "t.csv")
        rows = frame.iloc[divide(len(frame), site, part)]
        return TensorDataset(torch.tensor(rows[COLUMNS].values).float(), torch.tensor(rows.ill.values))


def custom(**options):
    task = Custom(target="ill", classes=(0, 1), columns=tuple(COLUMNS), hidden=(64,), **options)
    return lambda worker: dataclasses.replace(worker, task=task)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("question", "secure"),
    [("evaluation", False), ("vote", False), ("evaluation", True)],
)
@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"evaluation": {"split": "position"}}, "the split is not stable"),
        ({"replace": custom(), "task": SCALED}, "the split is not stable"),
        ({}, "corrected inputs"),
        ({"task": {"group": "id"}}, None),
        ({"replace": custom(is_stable=True), "task": SCALED}, None),
    ],
)
def test_changed_data_is_reported_unless_the_split_is_stable(tmp_path, options, words, question, secure):
    data = write(tmp_path / "data")
    run(tmp_path / "first", data, secure=secure, **options)
    options = {**options, "question": question, "secure": secure}
    assert "warnings" not in ask(tmp_path / "same", data, model(tmp_path / "first"), **options)
    write(tmp_path / "data", rows=61, names="a")
    found = ask(tmp_path / "later", data, model(tmp_path / "first"), **options).get("warnings", [])
    assert [it.startswith("a: the data has changed") and words in it for it in found] == [True] * bool(words)


def test_the_lineage_follows_warm_starts_and_copies(tmp_path):
    data, old = write(tmp_path / "data"), {"evaluation": {"split": "position"}}
    run(tmp_path / "first", data, **old)
    write(tmp_path / "data", rows=61, names="a")
    child = run(tmp_path / "child", data, run={"rounds": 1, "initial_model": str(model(tmp_path / "first"))}, **old)
    assert list(child.data_warnings) == ["a"]
    copy = shutil.copy(model(tmp_path / "child"), tmp_path / "7.safetensors")
    assert ask(tmp_path / "unknown", data, copy)["warnings"][0].startswith(
        "a, b, c: the split is not stable, and it is"
    )
    data_checks.Lineage.of(model(tmp_path / "child")).save(copy)
    assert list(ask(tmp_path / "known", data, copy)["site_warnings"]) == ["a"]


@pytest.mark.extended
@pytest.mark.parametrize("secure", [False, True])
def test_a_site_without_evaluation_examples_trains_and_does_not_distort_the_metrics(tmp_path, secure):
    data = write(tmp_path / "data", names="abcdef")
    kept = divide(60, Site("d"), "training", keys=[f"d{row}" for row in range(60)])
    write(tmp_path / "data", names="abcdef", change=lambda frame: frame.iloc[kept] if frame.id[0] == "d0" else frame)
    tables = {"task": {"group": "id"}, "run": {"rounds": 2}, "evaluation": {"metrics": ["auroc"]}}
    state = run(tmp_path / "all", data, secure=secure, **tables)
    assert (state.trained, state.never_trained) == (set("abcdef"), {})
    del data["d"]
    for number in (1, 2):
        others = ask(tmp_path / str(number), data, model_path(tmp_path / "all/run", number), **tables)["models"][0]
        assert state.round(number).evaluated["sites"].metrics["auroc"] == pytest.approx(others["metrics"]["auroc"])


@dataclasses.dataclass(frozen=True, kw_only=True)
class Suspicious(Tabular):
    def read_table(self, site):
        data_warnings.warn("x0 is -999 in row 7", public="x0 may contain a missing-value code")
        return super().read_table(site)


@pytest.mark.parametrize("how", ["plain", "secure", "private"])
def test_only_the_public_form_of_a_warning_leaves_the_site_and_none_under_privacy(tmp_path, how, caplog):
    scale = {name: [5, 3] for name in COLUMNS}
    task = Suspicious(target="ill", classes=(0, 1), columns=tuple(COLUMNS), scale=scale)
    privacy = {"privacy": {"epsilon": 3.0}, "training": {}} if how == "private" else {}
    data_warnings.log_once.cache_clear()
    state = run(
        tmp_path,
        write(tmp_path / "data"),
        secure=how != "plain",
        task={"scale": scale},
        replace=lambda worker: dataclasses.replace(worker, task=task),
        run={"rounds": 2},
        **privacy,
    )
    assert "-999" in caplog.text
    assert "-999" not in (tmp_path / "run/events.jsonl").read_text()
    if how == "private":
        assert (state.split, state.data_warnings, state.fingerprints) == ("private-hash", {}, {})
    else:
        assert state.data_warnings == {site: ["x0 may contain a missing-value code"] for site in "abc"}


def test_findings_cross_the_wire():
    request = Request(phase="evaluate", round=1, attempt=1, seed=1)
    content = records.encode_reply(Reply(site="a", request=request, warnings=("a\x1b[2Jb",), fingerprint="stable"))
    reply = records.decode_reply("a", request, content)
    assert (reply.warnings, reply.fingerprint) == (("a [2Jb",), "stable")


def test_a_stored_lineage_reports_a_site_that_split_by_position():
    lineage = data_checks.Lineage({"a": ["older-release"]})
    assert "by position in earlier training" in data_checks.split_warning("a", "stable", "hash", lineage, [])
    assert not data_checks.split_warning("a", "stable", "position", lineage, [])


@pytest.mark.parametrize("task", [{}, {"group": "id"}])
def test_a_warm_start_that_evaluates_on_its_parents_training_examples_is_refused(tmp_path, task):
    data = write(tmp_path / "data")
    run(tmp_path / "first", data, task=task, holdout={"folds": 5, "fold": 1})
    start = {"rounds": 1, "initial_model": str(model(tmp_path / "first"))}
    with raises_error(RunError, "overlap", key="holdout"):
        run(tmp_path / "child", data, task=task, run=start, holdout={"folds": 5, "fold": 2})
    assert not run(tmp_path / "same", data, task=task, run=start, holdout={"folds": 5, "fold": 1}).data_warnings
    elsewhere = write(tmp_path / "others", names="xyz")
    assert not run(tmp_path / "new", elsewhere, task=task, run=start, holdout={"folds": 5, "fold": 2}).data_warnings


def test_the_overlap_with_an_ancestors_split_is_reported_for_its_descendants(tmp_path):
    data = write(tmp_path / "data")
    run(tmp_path / "first", data, evaluation={"split": "position"})
    start = {"rounds": 1, "initial_model": str(model(tmp_path / "first"))}
    run(tmp_path / "child", data, run=start, evaluation={"split": "hash"})
    assert any(has_tag(it, Tag.OVERLAP) for it in ask(tmp_path / "gate", data, model(tmp_path / "child"))["warnings"])


def test_a_private_split_by_content_does_not_count_as_an_overlap(tmp_path):
    data, task = write(tmp_path / "data"), {"scale": {name: [5, 3] for name in COLUMNS}}
    tables = {"task": task, "secure": True, "privacy": {"epsilon": 3.0}, "training": {}}
    run(tmp_path / "first", data, **tables)
    (warning,) = ask(tmp_path / "gate", data, model(tmp_path / "first"), **tables)["warnings"]
    assert not has_tag(warning, Tag.OVERLAP)


def test_new_training_examples_beside_a_marked_test_set_are_no_reason_to_warn(tmp_path):
    def marked(frame):
        return frame.assign(part=["test" if row < 20 else "train" for row in range(len(frame))])

    data, holdout = write(tmp_path / "data", change=marked), {"column": "part", "values": ["test"]}
    run(tmp_path / "first", data, holdout=holdout)
    write(tmp_path / "data", rows=80, change=marked)
    assert "warnings" not in ask(tmp_path / "later", data, model(tmp_path / "first"))


def renamed(names):
    return lambda frame: frame.assign(id=names(len(frame)))


def with_visits(frame):
    return pd.concat([frame, frame.assign(x0=frame.x0 + 10), frame.assign(x1=frame.x1 + 10)])


@pytest.mark.parametrize(
    ("rows", "change", "words"),
    [
        (330, renamed(lambda size: [f"new{row}" for row in range(size)]), "other identifiers"),
        (300, renamed(lambda size: [f"a{size - 1 - row}" for row in range(size)]), "other identifiers"),
        (300, lambda frame: frame.assign(id=frame.id + "x", x0=frame.x0 + 0.5), "cannot be matched"),
        (900, lambda frame: frame.sort_values("x3"), None),
        (300, with_visits, None),
        (300, lambda frame: frame.assign(x0=frame.x0 + 0.5), None),
        (300, lambda frame: frame.assign(id=frame.id.str.upper().replace("A7", "A8")), None),
    ],
)
def test_regenerated_pseudonyms_are_told_from_other_changes(tmp_path, rows, change, words):
    data, task = write(tmp_path / "data", rows=300, names="a"), {"group": "id"}
    run(tmp_path / "first", data, task=task, round={"min_online": 1})
    copy = shutil.copy(model(tmp_path / "first"), tmp_path / "7.safetensors")
    data_checks.Lineage.of(model(tmp_path / "first")).save(copy)
    write(tmp_path / "data", rows=rows, names="a", change=change)
    found = ask(tmp_path / "later", data, copy, task=task).get("warnings", [])
    assert [words in it and has_tag(it, Tag.OVERLAP) for it in found] == [True] * bool(words)
    assert any(has_tag(it, Tag.UNKNOWN_DATA) for it in found) == (words == "cannot be matched")


@pytest.mark.parametrize(
    ("rows", "change", "is_reported"),
    [
        (300, lambda frame: frame.assign(x0=frame.x0 + 1), True),
        (400, lambda frame: frame.assign(x1=frame.x1 + (frame.index % 3 > 0)), True),
        (300, lambda frame: frame.assign(x0=frame.x0 + 1, x1=frame.x1 + 1), True),
        (300, lambda frame: frame.assign(x0=frame.x0 + (frame.index == 7), ill=1 - frame.ill), False),
        (900, lambda frame: frame[100:].sort_values("x3"), False),
    ],
)
def test_a_recomputed_column_is_told_from_new_rows_and_single_corrections(tmp_path, rows, change, is_reported):
    data = write(tmp_path / "data", rows=300, names="a")
    run(tmp_path / "first", data, round={"min_online": 1})
    write(tmp_path / "data", rows=rows, names="a", change=change)
    (warning,) = ask(tmp_path / "later", data, model(tmp_path / "first"))["warnings"]
    assert has_tag(warning, Tag.OVERLAP) == is_reported


@pytest.mark.parametrize("key", [b"", b"secret"])
def test_a_deployed_site_sends_a_sample_only_under_a_secret(tmp_path, key):
    def deployed(worker):
        return dataclasses.replace(worker, fingerprint_key=lambda: key)

    state = run(tmp_path / "first", write(tmp_path / "data"), task=SCALED, replace=deployed)
    assert {"~" in fingerprint for fingerprint in state.fingerprints["a"]} == {bool(key)}
