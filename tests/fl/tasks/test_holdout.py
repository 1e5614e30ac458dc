"""``[holdout]``: test sets by fraction, column, time, file and folder, and folds, in each kind of task."""

import dataclasses

import numpy as np
import pandas as pd
import pytest
from PIL import Image

from fl.data import data_warnings
from fl.data.access import DataAccess
from fl.data.holdout import Holdout, holdout_of
from fl.errors import ConfigError, TaskError
from fl.runfile import RunConfig
from fl.tasks.base import Site
from fl.tasks.builtin.images import Images
from fl.tasks.builtin.tabular import Tabular
from fl.tasks.builtin.text import Text
from fl.tasks.data.shared_dataset import SharedDataset
from fl.tasks.shards import divide

PARTS = ("training", "evaluation")
MARKED, SINCE = {"column": "set", "values": ("test",)}, {"column": "day", "since": "2024-03-01"}


def visits(rows=120):
    """Row n has x = n and is n days after the new year. A patient has three consecutive rows."""
    n = np.arange(rows)
    days = (np.datetime64("2024-01-01") + n).astype(str)
    marks = np.where(n // 3 % 4 == 0, "Test ", "train")
    return pd.DataFrame({"x": n, "ill": n % 2, "id": [f"P{row // 3}" for row in n], "set": marks, "day": days})


def tabular(**options):
    return Tabular(**{"target": "ill", "columns": ("x",), "classes": (0, 1), "scale": {"x": [0, 1]}} | options)


def site_with(directory, **holdout):
    return Site("a", directory, split=Holdout(**holdout).as_split())


def sides(task, site):
    return [set(task.source_rows(site, part).tolist()) for part in PARTS]


def write(path, frame):
    path.parent.mkdir(parents=True, exist_ok=True)
    frame.to_parquet(path) if path.suffix == ".parquet" else frame.to_csv(path, index=False)
    return path.parent


@pytest.mark.parametrize(
    ("tables", "message"),
    [
        ({"holdout": {"fraction": 0.1, "file": "t.csv"}}, "mutually exclusive"),
        ({"holdout": {"fraction": 1}}, "no examples for training"),
        ({"holdout": {"fraction": float("nan")}}, "holdout.fraction"),
        ({"holdout": {"column": "set"}}, "either holdout.values or holdout.since"),
        ({"holdout": {"column": "set", "values": []}}, "has 0 values"),
        ({"holdout": {"column": "day", "since": "March"}}, "must be a date"),
        ({"holdout": {"file": "../other/t.csv"}}, "directly in each site's data directory"),
        ({"holdout": {"folder": "a\nb"}}, "printable"),
        ({"holdout": {"fold": 1}}, "requires holdout.folds"),
        ({"holdout": {"folds": 5, "fold": 5}}, "holdout.fold is 5"),
        ({"holdout": {"folds": 5}, "evaluation": {"split": "position"}}, "does not support evaluation.split"),
        ({"holdout": {"fraction": 0}, "journal": {"keep_best": True}}, "no examples to evaluate on"),
        ({"holdout": SINCE, "privacy": {"epsilon": 1, "mode": "local"}}, "does not support differential privacy"),
    ],
)
def test_an_invalid_holdout_is_refused_in_the_run_file(tables, message):
    with pytest.raises(ConfigError, match=message):
        RunConfig.from_dict({"task": {"name": "digits"}, **tables})


def test_equal_rules_have_one_encoding_which_can_be_parsed():
    rule = Holdout(column="Größe", values=("b", 1, "a"), folds=3)
    assert rule.as_split() == Holdout(column="Größe", values=("a", "b", 1), folds=3, fold=0).as_split()
    assert holdout_of(rule.as_split()) == rule


@pytest.mark.parametrize("identifiers", ["keys", "groups", None])
def test_fractions_are_nested_and_folds_divide_the_examples_outside_the_test_set(identifiers):
    ids = np.array([f"P{n // 2 if identifiers == 'groups' else n}" for n in range(2000)])

    def select(part, **holdout):
        return set(divide(len(ids), site_with(None, **holdout), part, **({identifiers: ids} if identifiers else {})))

    everything, test = set(range(len(ids))), select("evaluation", fraction=0.3)
    assert select("evaluation") == select("evaluation", fraction=0.2) < test
    assert len(test) == pytest.approx(600, abs=90)
    assert (select("training", fraction=0), select("evaluation", fraction=0)) == (everything, set())
    assert select("evaluation", fraction=1) == everything
    for fraction, rest in ((None, everything), (0.3, everything - test)):
        folds = [select("evaluation", fraction=fraction, folds=4, fold=fold) for fold in range(4)]
        assert sorted(row for fold in folds for row in fold) == sorted(rest)
        assert [len(fold) for fold in folds] == pytest.approx([len(rest) / 4] * 4, rel=0.2)
        assert select("training", fraction=fraction, folds=4, fold=1) == rest - folds[1]
        assert identifiers != "groups" or all(row ^ 1 in fold for fold in folds for row in fold)


@pytest.mark.parametrize("holdout", [{"fraction": 0.4}, {"folds": 3}, MARKED | {"folds": 3, "fold": 2}, SINCE])
@pytest.mark.parametrize("group", [None, "id"])
def test_added_rows_move_no_row_and_no_patient_is_in_both_sets(tmp_path, holdout, group):
    task, site = tabular(group=group), site_with(write(tmp_path / "t.csv", visits(90)), **holdout)
    before = sides(task, site)
    write(tmp_path / "t.csv", visits(120))
    training, evaluation = sides(task, site)
    assert all(before)
    assert before == [{row for row in rows if row < 90} for rows in (training, evaluation)]
    assert not group or not {row // 3 for row in training} & {row // 3 for row in evaluation}


@pytest.mark.parametrize("task", [tabular(), Text(base="none", text="id", target="ill", classes=(0, 1))])
def test_a_column_a_date_a_file_or_a_folder_gives_exactly_the_named_rows(tmp_path, task):
    frame, everything = visits(), set(range(120))
    marked = set(np.flatnonzero(frame["set"] == "Test "))
    assert sides(task, site_with(write(tmp_path / "one/t.csv", frame), **MARKED)) == [everything - marked, marked]
    assert sides(task, site_with(tmp_path / "one", **SINCE)) == [set(range(60)), set(range(60, 120))]
    for training, test in (("files/a.csv", "files/Test.parquet"), ("folders/a/t.csv", "folders/test/t.csv")):
        write(tmp_path / training, frame[:100]), write(tmp_path / test, frame[100:])
    for site in (site_with(tmp_path / "files", file="test.csv"), site_with(tmp_path / "folders", folder="test")):
        assert sides(task, site) == [set(range(100)), set(range(100, 120))]
        whole = dataclasses.replace(site, split=holdout_of(site.split).all_examples().as_split())
        assert set(task.source_rows(whole, "evaluation")) == everything


def test_later_visits_of_a_training_patient_are_in_neither_set(tmp_path):
    site = site_with(write(tmp_path / "t.csv", visits()), column="day", since="2024-03-02")
    with data_warnings.collect() as warnings:
        assert sides(tabular(group="id"), site) == [set(range(61)), set(range(63, 120))]
    assert "later examples are in neither set" in warnings[0].public
    assert "2 of 120 rows are in neither set, because of [holdout]" in tabular(group="id").data_summary(site).notes


@pytest.mark.parametrize("holdout", [SINCE, SINCE | {"folds": 2}])
def test_preprocessing_and_statistics_use_the_training_rows_only(tmp_path, holdout):
    task, site = tabular(scale={}), site_with(write(tmp_path / "t.csv", visits()), **holdout)
    training, evaluation = (np.array(sorted(rows)) for rows in sides(task, site))
    expected = (evaluation - training.mean()) / training.std()
    assert task.evaluation_data(site).tensors[0][:, 0].numpy() == pytest.approx(expected, abs=1e-5)
    assert task.survey(site).values["x"].tolist() == training.tolist()


@pytest.mark.parametrize(
    ("files", "options", "holdout", "message"),
    [
        ({"t": visits().assign(set=["test", "train"] * 60)}, {"group": "id"}, MARKED, r"40 group\(s\) with examples"),
        ({"a": visits()[:10], "test": visits()[10:]}, {"group": "id"}, {"file": "test.csv"}, r"1 group\(s\)"),
        ({"t": visits().assign(set=["test", "", *["train"] * 118])}, {}, MARKED, "column set is empty in row 2"),
        ({"t": visits().drop(columns="set")}, {}, MARKED, "no column set"),
        ({"t": visits().assign(set="test")}, {}, MARKED, "no examples for training"),
        ({"t": visits()}, {}, {"column": "x", "values": (1,)}, "also reads as an input"),
        ({"t": visits()}, {}, {"column": "ILL", "values": (1,)}, "also reads as an input"),
        ({"t": visits()}, {}, {"file": "test.csv"}, "has no file test.csv"),
        ({"a": visits(), "b": visits(), "test": visits()}, {}, {"file": "test.csv"}, "exactly one file for training"),
        ({"a": visits(), "test": visits(2).assign(x=[1, None])}, {}, {"file": "test.csv"}, "test.csv: .* in row 2"),
    ],
)
def test_data_that_contradicts_the_holdout_is_refused(tmp_path, files, options, holdout, message):
    for name, frame in files.items():
        write(tmp_path / f"{name}.csv", frame)
    with pytest.raises(TaskError, match=message) as caught:
        tabular(**options).train_data(site_with(tmp_path, **holdout))
    assert "P3" not in (caught.value.public or "")


def test_a_value_that_no_row_has_is_reported(tmp_path):
    with data_warnings.collect() as warnings:
        assert not sides(tabular(), site_with(write(tmp_path / "t.csv", visits()), column="set", values=("tset",)))[1]
    assert "no row matches [holdout]" in warnings[0].public


def test_a_test_file_cannot_be_a_link_out_of_a_confined_dataset(tmp_path):
    write(tmp_path / "site/a.csv", visits()), write(tmp_path / "secret.csv", visits())
    (tmp_path / "site/test.csv").symlink_to(tmp_path / "secret.csv")
    site = dataclasses.replace(site_with(tmp_path / "site", file="test.csv"), access=DataAccess(is_confined=True))
    with pytest.raises(TaskError, match="leads out of"):
        tabular().evaluation_data(site)


def write_images(directory, names):
    for shade, name in enumerate(names):
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        Image.new("L", (8, 8), shade).save(directory / name)


def shades(task, site):
    datasets = (task.train_data(site), task.evaluation_data(site))
    return [sorted(round((data[n][0].mean().item() + 1) * 127.5) for n in range(len(data))) for data in datasets]


def test_images_take_the_test_set_from_a_folder_a_label_table_or_its_column(tmp_path):
    task, expected = Images(classes=("a", "b"), size=8, channels=1), [[0, 1, 2, 3], [4, 5]]
    names = ["train/a/0.png", "train/a/1.png", "train/b/0.png", "train/b/1.png", "test/a/0.png", "test/b/0.png"]
    frame = pd.DataFrame({"file": names, "label": [name.split("/")[1] for name in names]})
    for layout in ("folders", "files", "column"):
        write_images(tmp_path / layout, names)
    write(tmp_path / "files/train.csv", frame[:4]), write(tmp_path / "files/test.csv", frame[4:])
    write(tmp_path / "column/labels.csv", frame.assign(set=["train"] * 4 + ["test"] * 2))
    with data_warnings.collect() as warnings:
        assert shades(task, site_with(tmp_path / "folders", folder="test")) == expected
        assert shades(task, site_with(tmp_path / "files", file="test.csv")) == expected
        assert shades(task, site_with(tmp_path / "column", **MARKED)) == expected
        shared = Images(size=8, channels=1, path=tmp_path / "folders/train")
        assert shades(shared, site_with(None, folder="test")) == expected
    assert not warnings
    for source, holdout in (("folders", {"folder": "test"}), ("column", MARKED)):
        (shard := tmp_path / f"shard-{source}").mkdir()
        SharedDataset(task, tmp_path / source, Holdout(**holdout)).write_shard(np.arange(6), shard)
        assert shades(task, site_with(shard, **holdout)) == expected
    write(tmp_path / "files/test.csv", frame[3:])
    with pytest.raises(TaskError, match="also listed for the other set"):
        task.train_data(site_with(tmp_path / "files", file="test.csv"))
    with pytest.raises(TaskError, match="no label table with the column set"):
        task.train_data(site_with(tmp_path / "folders/train", **MARKED))
    with pytest.raises(TaskError, match="would be taken for the classes"):
        Images(path=tmp_path / "folders").train_data(site_with(None, folder="test"))


@pytest.mark.parametrize("holdout", [MARKED, SINCE, {"file": "test.csv"}])
def test_a_shard_has_the_same_sets_as_a_simulated_site(tmp_path, holdout):
    write(tmp_path / "all.csv", visits()[:102]), write(tmp_path / "test.csv", visits()[102:])
    task, rows = tabular(path=tmp_path / "all.csv", group="id"), np.arange(0, 120 if "file" in holdout else 102, 2)
    (tmp_path / "shard").mkdir()
    SharedDataset(task, holdout=Holdout(**holdout)).write_shard(rows, tmp_path / "shard")
    simulated, deployed = (
        dataclasses.replace(site_with(None, **holdout), examples=rows),
        site_with(tmp_path / "shard", **holdout),
    )
    for read in (task.train_data, task.evaluation_data):
        assert read(simulated).tensors[0].tolist() == read(deployed).tensors[0].tolist() != []


def test_a_custom_task_passes_columns_or_paths(tmp_path):
    frame = visits().assign(day=lambda frame: pd.to_datetime(frame.day))
    assert divide(120, site_with(tmp_path, **SINCE), "evaluation", columns=frame).tolist() == list(range(60, 120))
    assert divide(3, site_with(tmp_path, **MARKED), "training", columns={"set": ["a", "TEST", "b"]}).tolist() == [0, 2]
    paths = [tmp_path / "train/test/0.nii", tmp_path / "test/1.nii", "test/2.nii"]
    assert divide(3, site_with(tmp_path, folder="test"), "evaluation", paths=paths).tolist() == [1, 2]
    for holdout, argument in ((MARKED, "columns"), ({"folder": "test"}, "paths")):
        with pytest.raises(TaskError, match="the task does not provide") as caught:
            divide(3, site_with(tmp_path, **holdout), "training")
        assert f"{argument}=" in caught.value.hint
