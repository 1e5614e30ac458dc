"""The train/evaluation split: an example never moves between the sets because of other examples."""

import dataclasses
import shutil

import numpy as np
import pandas as pd
import pytest
from hypothesis import given
from hypothesis import strategies as st
from PIL import Image

from fl.data import data_warnings, identities
from fl.errors import FaultError, TaskError
from fl.tasks.base import Site
from fl.tasks.builtin.images import Images
from fl.tasks.builtin.tabular import Tabular
from fl.tasks.builtin.text import Text
from fl.tasks.shards import divide

POSITIONS_HELD_OUT = [2, 3]
KEYS_HELD_OUT = [4, 7, 10, 16]
ROW_HASHES = [8579944199391658085, 1858077551093700429]
SCALE = {"x": [0, 1], "y": [0, 1]}


def patients(rows, seed=0):
    random = np.random.default_rng(seed)
    x, y = random.normal(size=(2, rows)).round(4)
    return pd.DataFrame(
        {"id": [f"P{seed}-{n}" for n in range(rows)], "x": x, "y": y, "ill": random.integers(0, 2, rows)}
    )


def sides(folder, frame, *, secret=0, split="hash", suffix="csv", **options):
    """The inputs of the training set and of the evaluation set, each as a sorted list of rows."""
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    getattr(frame, f"to_{suffix}")(folder / f"t.{suffix}", index=False)
    task = Tabular(**{"target": "ill", "columns": ("x", "y"), "classes": (0, 1), "scale": SCALE} | options)
    site = Site("a", folder, secret=secret, split=split)
    return [sorted(map(tuple, read(site).tensors[0].tolist())) for read in (task.train_data, task.evaluation_data)]


CHANGES = {
    "appended": lambda frame: pd.concat([frame, patients(40, seed=1)]),
    "prepended": lambda frame: pd.concat([patients(1, seed=1), frame]),
    "deleted": lambda frame: frame.drop(index=[0, 17]),
    "reordered": lambda frame: frame.sort_values("x"),
    "exported twice": lambda frame: pd.concat([frame, frame]),
    "with corrected labels": lambda frame: frame.assign(ill=1 - frame.ill),
    "with columns in another order": lambda frame: frame[["ill", "y", "x", "id"]].assign(exported="today"),
}


@pytest.mark.parametrize("group", [None, "id"])
@pytest.mark.parametrize("change", CHANGES)
def test_no_row_changes_sides(tmp_path, change, group):
    training, evaluation = sides(tmp_path / "a", patients(300), group=group)
    later_training, later_evaluation = sides(tmp_path / "a", CHANGES[change](patients(300)), group=group)
    assert 40 <= len(evaluation) <= 80
    assert not set(training) & set(later_evaluation)
    assert not set(evaluation) & set(later_training)


def test_the_file_format_does_not_matter(tmp_path):
    single = patients(200).astype({"x": "float32", "y": "float32"})
    assert sides(tmp_path / "a", patients(200)) == sides(tmp_path / "a", single, suffix="parquet")


def test_with_an_identifier_a_corrected_value_keeps_its_side(tmp_path):
    _, before = sides(tmp_path / "a", patients(300), group="id")
    _, after = sides(tmp_path / "a", patients(300).assign(y=0.0), group="id")
    assert [x for x, _ in after] == [x for x, _ in before]


@pytest.mark.parametrize("options", [{}, {"classes": (), "target": "size"}])
def test_a_table_with_few_distinct_inputs_has_a_representative_evaluation_set(tmp_path, options):
    frame = patients(4000).assign(size=lambda it: it.x, x=lambda it: (it.x > 0) * 1, y=lambda it: (it.y > 0) * 1)
    with data_warnings.collect() as found:
        _, evaluation = sides(tmp_path / "a", frame, **options)
    assert not found
    assert all(120 <= evaluation.count(row) <= 280 for row in [(0, 0), (0, 1), (1, 0), (1, 1)])
    assert sides(tmp_path / "a", frame[::-1], **options)[1] == evaluation


def test_oversampled_rows_are_refused(tmp_path):
    frame = patients(300).assign(z=np.arange(300))
    with pytest.raises(FaultError, match="identical copies"):
        sides(tmp_path / "a", pd.concat([frame] * 20), columns=("x", "y", "z"))
    replicates = pd.concat([frame] * 10 + [frame.assign(ill=1 - frame.ill)] * 10)
    with data_warnings.collect() as found:
        sides(tmp_path / "b", replicates, columns=("x", "y", "z"))
    assert ["identical copies" in warning.public for warning in found] == [True]


def test_under_differential_privacy_the_sizes_do_not_reveal_which_rows_are_equal(tmp_path):
    same = patients(1000).assign(x=1.0, y=1.0, ill=0)
    sizes = [len(sides(tmp_path / "a", same, secret=secret)[1]) for secret in range(1, 21)]
    assert abs(np.mean(sizes) - 200) < 10
    assert 6 < np.std(sizes) < 20  # binomial: 12.6; copies that shared a side in fives would give 28


def test_under_differential_privacy_the_split_is_secret_and_stable(tmp_path):
    training, evaluation = sides(tmp_path / "a", patients(300), secret=7)
    assert evaluation != sides(tmp_path / "a", patients(300), secret=8)[1]
    assert not set(training) & set(sides(tmp_path / "a", CHANGES["prepended"](patients(300)), secret=7)[1])


def test_under_differential_privacy_an_option_that_applies_to_no_record_changes_the_split_too(tmp_path):
    usual = sides(tmp_path / "a", patients(300), secret=7)
    assert sides(tmp_path / "a", patients(300), secret=7, missing_values={"x": [-999]}) != usual
    assert sides(tmp_path / "a", patients(300), secret=7, centre=tmp_path) == usual


@pytest.mark.parametrize("group", [None, "id"])
def test_the_method_position_is_the_split_of_earlier_releases(tmp_path, group):
    frame = patients(10).assign(x=np.arange(10.0))
    _, evaluation = sides(tmp_path / "a", frame, split="position", group=group)
    assert [x for x, _ in evaluation] == POSITIONS_HELD_OUT


def test_the_hashes_never_change():
    """Existing models depend on these values."""
    assert divide(20, Site("a"), "evaluation", keys=[f"p{n}" for n in range(20)]).tolist() == KEYS_HELD_OUT
    assert identities.hash_columns([np.array([1.5, np.nan])], 2).tolist() == ROW_HASHES


def test_a_spreadsheet_may_rewrite_identifiers():
    written, rewritten = ["007", "Ab-1", "12"], [7, "AB-1 ", 12.0]
    assert np.array_equal(*(identities.of_keys(np.array(it, str)).hashes_N for it in (written, rewritten)))


@given(st.sets(st.text("abc-", min_size=1), min_size=1), st.sets(st.text("xyz", min_size=1)))
def test_the_keys_of_a_custom_task_keep_their_sides(first, more):
    def held_out(keys):
        return {keys[index] for index in divide(len(keys), Site("a"), "evaluation", keys=keys)}

    assert held_out(sorted(first | more, reverse=True)) & first == held_out(sorted(first))


def test_a_site_whose_only_example_is_held_out_does_not_train_on_it():
    key = f"p{KEYS_HELD_OUT[0]}"
    with pytest.raises(TaskError, match="no examples for training"):
        divide(1, Site("a"), "training", keys=[key])


def test_an_image_keeps_its_side_when_it_is_renamed_relabelled_or_copied(tmp_path):
    def write(name, number):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        Image.new("L", (8, 8), number).save(tmp_path / name)

    def greys(read):
        return {round(float(image[0, 0, 0]), 3) for image, _ in read(Site("a", tmp_path))}

    task = Images(classes=("a", "b"), size=8, channels=1)
    for number in range(60):
        write(f"{'ab'[number % 2]}/{number}.png", number)
    training, evaluation = greys(task.train_data), greys(task.evaluation_data)
    for folder in "ab":
        shutil.rmtree(tmp_path / folder)
    for number in range(70):
        write(f"{'ba'[number % 2]}/new-{99 - number}.png", number)
        write(f"a/copy-{number}.png", number)
    assert len(evaluation) > 5
    assert evaluation <= greys(task.evaluation_data)
    assert not training & greys(task.evaluation_data)


@pytest.mark.parametrize("group", [None, "id"])
def test_a_text_keeps_its_side(tmp_path, group):
    def held_out(frame):
        frame.to_csv(tmp_path / "t.csv", index=False)
        table, rows = dataclasses.replace(task, group=group)._rows(Site("a", tmp_path), "evaluation")
        return set(table.texts("text").take(rows).to_pylist())

    task = Text(base=tmp_path, classes=(0, 1), target="ill")
    frame = patients(101).assign(text=lambda it: "note of " + it.id)
    before = held_out(frame[:100])
    assert len(before) > 10
    assert held_out(frame[::-1]) - {"note of P0-100"} == before
