"""Image labels from a table."""

import numpy as np
import pandas as pd
import pytest

from fl.data import data_warnings
from fl.data.column_mapping import SiteTask
from fl.data.holdout import Holdout
from fl.errors import ConfigError, FaultError, TaskError
from fl.simulation import Scenario, simulate
from fl.tasks import Site, create
from tests.support.images import examples, saved

CLASSES = ["benign", "malignant"]
FOUR = [(0, 0), (10, 0), (20, 1), (30, 1)]
ROWS = "0.png,benign\n1.png,benign\n2.png,malignant\n3.png,malignant\n"


def images(**options):
    return create("images", {"classes": CLASSES, "size": 8, "channels": 1, "width": 8, **options})


def listed(root, table, *, name="labels.csv", files="{}.png", number=4):
    """Images whose grey level is ten times their number, and a table."""
    for image in range(number):
        saved(root / files.format(image), np.full((8, 8), 10 * image, np.uint8))
    (root / name).parent.mkdir(exist_ok=True)
    (root / name).write_text(table)
    return root


def read(root, own=None, **options):
    """A site's examples, sorted, and the warnings."""
    with data_warnings.collect() as found:
        training, evaluation = examples(images(**options), Site("a", root, task=own or SiteTask()))
    return sorted(training + evaluation), found


def refused(root, **options):
    with pytest.raises(TaskError) as caught:
        read(root, **options)
    assert ".png" not in caught.value.public
    return f"{caught.value.message}; {caught.value.hint}"


def test_the_only_table_beside_the_images_gives_their_labels(tmp_path):
    root = listed(tmp_path, "file,label\n" + ROWS)
    assert read(root) == (FOUR, [])
    summary = images().data_summary(Site("a", root))
    assert (summary.training + summary.evaluation, summary.classes) == (4, {"benign": 2, "malignant": 2})
    assert "labels.csv" in summary.notes[0]
    assert images().survey(Site("a", root)).rows == 4
    assert images(centre=str(root)).centre_data().targets.tolist() == [0, 0, 1, 1]
    assert images(classes=[], path=str(root)).labels(None).tolist() == [0, 0, 1, 1]


@pytest.mark.parametrize(
    ("files", "entry"),
    [
        ("images/{}.png", "images/{}.png"),
        ("images/{}.png", ".\\images\\{}.png"),
        ("images/part 1/{}.png", "{}.png"),
        ("images/00{}.png", "00{}"),
        ("IMG_{}.PNG", "img_{}.png"),
    ],
)
def test_files_are_named_by_path_name_or_stem(tmp_path, files, entry):
    rows = "".join(f"{CLASSES[number // 2].title()};{entry.format(number)}\n" for number in (3, 1, 0, 2, 2))
    assert read(listed(tmp_path, "Diagnosis;Image ID\n" + rows, files=files)) == (FOUR, [])


def test_settings_and_a_sites_own_names_choose_the_table_and_its_columns(tmp_path):
    root = listed(tmp_path, "scan,finding\n" + ROWS, name="meta/truth.csv")
    options = {"label_file": "meta/truth.csv", "file_column": "scan"}
    assert read(root, **options, label_column="finding") == (FOUR, [])
    assert read(root, SiteTask(rename={"result": "finding"}), **options, label_column="result") == (FOUR, [])
    assert "task.label_column" in refused(root, **options)
    assert "which task.label_file names" in refused(root, label_file="other.csv")


def test_a_site_maps_its_own_codes_to_the_classes(tmp_path):
    own = SiteTask(header=("file", "label"), value_map={"label": {"benign": "B", "malignant": ["M1", "M2"]}})
    assert read(listed(tmp_path, "0.png,B\n1.png,B\n2.png,M1\n3.png,M2\n"), own) == (FOUR, [])


def test_missing_and_unlisted_files_are_reported_without_their_names(tmp_path):
    root = listed(tmp_path, "file,label\n" + ROWS + "gone.png,benign\n", number=5)
    found, (missing, unlisted) = read(root)
    assert found == FOUR
    assert "1 listed file(s) are missing or not images, such as 'gone.png'" in missing.message
    assert "1 image(s) are not listed, such as '4.png'" in unlisted.message
    assert not any(sign.isdigit() or sign == "'" for sign in missing.public + unlisted.public)
    assert read(root, exclude=["4.png", "0.*"]) == (FOUR[1:], [missing])


@pytest.mark.parametrize(
    ("table", "words"),
    [
        ("file,label\n0.png,benign\n0,malignant\n", "which row 1 gives another label"),
        ("file,label\n0.png,unsure\n", "not one of the classes"),
        ("file,label\n0.png,\n", "column label is empty in row 1"),
        ("file,label\n,benign\n", "column file is empty in row 1"),
        ("file,label\nx.png,benign\n", "names no image"),
        ("file,label,class\n0.png,benign,malignant\n", "task.label_column"),
    ],
)
def test_a_table_without_one_clear_meaning_is_refused(tmp_path, table, words):
    assert words in refused(listed(tmp_path, table))


def test_an_ambiguous_name_or_table_is_refused(tmp_path):
    root = listed(tmp_path, "file,label\n" + ROWS, name="a.csv", files="images/{}.png")
    listed(root, "", name="b.csv", files="masks/{}.png")
    assert "task.label_file" in refused(root)
    assert "matches images/0.png and masks/0.png" in refused(root, label_file="a.csv")
    assert read(root, label_file="a.csv", exclude=["masks"]) == (FOUR, [])


def test_no_path_leads_out_of_the_data_directory(tmp_path):
    outside = listed(tmp_path / "outside", "file,label\n" + ROWS)
    for entry in ("../outside/0.png", "..\\outside\\0.png", outside / "0.png", "C:\\0.png"):
        assert "absolute or leads out" in refused(listed(tmp_path / "site", f"file,label\n{entry},benign\n"))
    for name in ("../outside/labels.csv", str(outside / "labels.csv")):
        with pytest.raises(ConfigError, match="inside the data directory"):
            images(label_file=name)
    (tmp_path / "site" / "folder").symlink_to(outside)
    (tmp_path / "site" / "link.png").symlink_to(outside / "0.png")
    for entry in ("folder/0.png", "link.png"):
        assert "link that leads out" in refused(listed(tmp_path / "site", f"file,label\n{entry},benign\n"))
    assert "link that leads out" in refused(tmp_path / "site", label_file="folder/labels.csv")


def test_class_folders_win_over_a_table_that_the_run_file_does_not_name(tmp_path):
    root = listed(tmp_path, "file,label\n" + ROWS, files="benign/{}.png")
    found, [warning] = read(root)
    assert [label for _, label in found] == [0] * 4
    assert "task.label_file" in warning.public
    assert read(root, label_file="labels.csv") == (FOUR, [])
    (root / "labels.csv").unlink()
    assert "no label table" in refused(root, label_column="label")


@pytest.fixture
def patients(tmp_path):
    """Twelve patients with one image of each class, and the options that read them."""
    rows = "".join(f"{number}.png,{CLASSES[number % 2]},{'pP'[number % 2]}{number // 2}\n" for number in range(24))
    root = listed(tmp_path / "all", "scan,finding,patient_id\n" + rows, name="t.csv", files="x/{}.png", number=24)
    columns = {"file_column": "scan", "label_column": "finding", "group": "patient_id"}
    return {"path": str(root), "label_file": "t.csv", **columns}


def test_a_patients_images_are_on_one_side_and_an_unused_patient_column_is_refused(patients, tmp_path):
    task = images(**patients)
    training, evaluation = ({level // 20 for level, _ in part} for part in examples(task, Site("a")))
    assert evaluation
    assert sorted([*training, *evaluation]) == list(range(12))
    assert set(task.patients(Site("a"), "evaluation")) == {f"p{number}" for number in evaluation}
    del patients["group"]
    with pytest.raises(FaultError, match="would be used for both training and evaluation"):
        read(tmp_path / "all", **patients)
    with pytest.raises(FaultError):
        images(**patients).write_shard(None, np.arange(4), tmp_path)
    with data_warnings.hiding_records(is_hidden=True):
        assert ["task.group" in warning.public for warning in read(tmp_path / "all", **patients)[1]] == [True]
    assert read(tmp_path / "all", **patients, group="")[1] == []
    assert len(images(**patients, centre=str(tmp_path / "all")).centre_data()) == 24


@pytest.mark.parametrize("name", ["labels.csv", "labels.parquet"])
@pytest.mark.parametrize(
    ("ids", "holdout", "is_refused"),
    [
        (["p1", "p1", "p2", "p3"], {}, True),
        (["p1", "p2", "", ""], {}, False),
        (["p1", "p1", "p2", "p3"], {"fraction": 0.0}, False),
        (["p1", "p1", "p2", "p2"], {"column": "side", "values": ("test",)}, False),
        (["p1", "p2", "p2", "p3"], {"column": "side", "values": ("test",)}, True),
    ],
)
def test_an_unused_patient_column_matters_only_if_a_patient_can_be_in_both_sets(
    tmp_path, name, ids, holdout, is_refused
):
    root = listed(tmp_path, "", name=name)
    sides = ["train", "train", "test", "test"]
    frame = pd.DataFrame({"file": range(4), "label": CLASSES * 2, "Patient ID": ids, "side": sides})
    (frame.to_csv if name.endswith("csv") else frame.to_parquet)(root / name, index=False)
    with data_warnings.collect() as found:
        problems = images().data_summary(Site("a", root, split=Holdout(**holdout).as_split())).refused
    assert (["task.group" in problem for problem in problems], found) == ([True] * is_refused, [])


def test_a_patient_in_the_tables_of_the_training_and_the_test_folder_is_refused(tmp_path):
    for folder, first in (("train", 0), ("test", 3)):
        rows = "".join(f"{row},p{first + number}\n" for number, row in enumerate(ROWS.split()))
        listed(tmp_path / folder, "file,label,patient\n" + rows)
    with pytest.raises(FaultError, match="column patient that is not used"):
        images().train_data(Site("a", tmp_path, split=Holdout(folder="test").as_split()))


def test_a_shard_is_read_like_the_same_examples_of_the_common_data(patients, tmp_path):
    task = images(**patients)
    indices = np.flatnonzero(np.isin(task.example_groups(None), [f"p{number}" for number in range(2, 10)]))
    (shard := tmp_path / "shard").mkdir()
    task.write_shard(None, indices, shard)
    with data_warnings.collect() as found:
        assert examples(task, Site("a", shard)) == examples(task, Site("a", examples=indices))
    assert found == []
    assert task.example_groups(shard).tolist() == task.example_groups(None)[indices].tolist()


@pytest.mark.parametrize(
    "protection",
    [{}, {"secagg": {}}, {"secagg": {}, "privacy": {"protects": "patient", "epsilon": 8, "delta": 1e-5}}],
    ids=["plain", "secure", "private"],
)
def test_a_simulation_trains_on_listed_images(patients, tmp_path, protection):
    task = {"name": "images", "size": 8, "width": 8, **patients, "classes": CLASSES}
    scenario = Scenario.from_dict({"task": task, "run": {"rounds": 1}, "population": {"sites": 3}, **protection})
    simulate(scenario, tmp_path / "run")
    assert (tmp_path / "run" / "rounds" / "0001" / "model.safetensors").is_file()
