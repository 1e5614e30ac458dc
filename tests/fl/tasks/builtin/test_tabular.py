"""The task tabular."""

import csv
import datetime

import numpy as np
import pyarrow as pa
import pytest
from pyarrow import parquet
from sklearn.datasets import load_breast_cancer, load_diabetes

from fl.data import tables
from fl.data.column_mapping import SiteTask
from fl.data.partitioning import split
from fl.errors import ConfigError, TaskError
from fl.tasks import Site, TrainingConfig, create
from fl.tasks.trainer.loop import centralised

ROWS = [[age, age * 2.5, "ill" if age > 30 else "well"] for age in range(20, 45)]
OPTIONS = {"target": "state", "columns": ["age", "weight"], "classes": ["well", "ill"]}


def write_csv(path, rows=ROWS, header=("age", "weight", "state"), separator=","):
    with path.open("w", newline="") as file:
        csv.writer(file, delimiter=separator).writerows([header, *rows])
    return path


def write_parquet(path, **columns):
    parquet.write_table(pa.table(columns), path)
    return path


def train_data(directory, **options):
    return create("tabular", {**OPTIONS, **options}).train_data(Site("ward-3", data_dir=directory))


def test_a_model_learns_a_real_table(tmp_path):
    data = load_breast_cancer()
    columns = [name.replace(" ", "_") for name in data.feature_names]
    rows = [[*values, data.target_names[kind]] for values, kind in zip(data.data, data.target, strict=True)]
    path = write_csv(tmp_path / "all.csv", rows, [*columns, "kind"])
    task = create(
        "tabular", {"target": "kind", "columns": columns, "classes": ["malignant", "benign"], "path": str(path)}
    )
    result = centralised(task, TrainingConfig(), epochs=5, seed=1)
    assert result.num_examples == 121
    assert result.metrics["accuracy"] > 0.93


def test_a_number_is_predicted_in_its_own_unit(tmp_path):
    data = load_diabetes()
    rows = np.column_stack([data.data, data.target]).tolist()
    path = write_csv(tmp_path / "all.csv", rows, [*data.feature_names, "progress"])
    options = {"target": "progress", "columns": data.feature_names, "path": str(path), "target_mean": 150.0}
    task = create("tabular", {**options, "target_std": 75.0})
    result = centralised(task, TrainingConfig(learning_rate=0.01), epochs=5, seed=1)
    by_the_mean = np.abs(data.target - data.target.mean()).mean()
    assert 30 < result.metrics["mae"] < 0.9 * by_the_mean


def test_csv_and_parquet_are_read_alike(tmp_path):
    ages, weights, states = zip(*ROWS, strict=True)
    (tmp_path / "csv").mkdir()
    (tmp_path / "parquet").mkdir()
    write_csv(tmp_path / "csv" / "a.csv")
    write_parquet(
        tmp_path / "parquet" / "a.parquet", age=pa.array(ages, pa.int16()), weight=weights, state=states, more=ages
    )
    for one, other in zip(train_data(tmp_path / "csv"), train_data(tmp_path / "parquet"), strict=True):
        assert all((a == b).all() for a, b in zip(one, other, strict=True))


@pytest.mark.parametrize(
    ("column", "classes"),
    [
        (pa.array([0, 1] * 5, pa.int8()), [0, 1]),
        (pa.array([0.0, 1.0] * 5), [0, 1]),
        (pa.array([False, True] * 5), [False, True]),
        (pa.array(["0", "1 "] * 5), ["0", 1]),
        (pa.array(["no", "yes"] * 5).dictionary_encode(), ["no", "yes"]),
        (pa.array(["no", "yes"] * 5, pa.large_string()), ["no", "yes"]),
    ],
)
def test_classes_may_be_numbers_strings_and_booleans(tmp_path, column, classes):
    write_parquet(tmp_path / "a.parquet", age=range(10), weight=range(10), state=column)
    task = create("tabular", {**OPTIONS, "classes": classes})
    assert task.labels(tmp_path / "a.parquet").tolist() == [0, 1] * 5


def test_columns_are_standardised_by_the_sites_training_rows(tmp_path):
    write_csv(tmp_path / "a.csv", [[age, 7, "well"] for age in range(100, 150)])
    task = create("tabular", OPTIONS)
    site = Site("a", data_dir=tmp_path)
    train, evaluation = (part.tensors[0].numpy() for part in (task.train_data(site), task.evaluation_data(site)))
    assert (len(train), len(evaluation)) == (37, 13)
    assert train[:, 0].mean() == pytest.approx(0, abs=1e-6)
    assert train[:, 0].std() == pytest.approx(1, abs=1e-6)
    assert not train[:, 1].any()  # a constant column becomes 0
    # Evaluation rows are moved and scaled as the training rows: one year is the same distance in both.
    years = np.sort(np.concatenate([train[:, 0], evaluation[:, 0]]))
    assert np.allclose(np.diff(years), np.diff(years).mean(), atol=1e-5)


def test_a_missing_value_becomes_the_mean_if_asked(tmp_path):
    write_csv(tmp_path / "a.csv", [["NA", 7, "well"], [" ", 7, "well"]] * 20 + ROWS)
    inputs = train_data(tmp_path, missing="mean").tensors[0].numpy()
    assert np.isfinite(inputs).all()
    known = inputs[inputs[:, 0] != 0]
    assert 5 <= len(known) < len(inputs)
    assert known[:, 0].mean() == pytest.approx(0, abs=1e-6)


def test_only_the_columns_that_are_named_are_read(tmp_path):
    write_csv(tmp_path / "a.csv", [[*row, "Ada"] for row in ROWS], ["age", "weight", "state", "name"])
    assert train_data(tmp_path).tensors[0].shape == (18, 2)


def test_shards_hold_the_rows_they_were_given(tmp_path):
    source = write_csv(tmp_path / "all.csv", [[*row, "Ada"] for row in ROWS], ["age", "weight", "state", "name"])
    task = create("tabular", {**OPTIONS, "path": str(source)})
    shard = tmp_path / "shard"
    shard.mkdir()
    task.write_shard(None, np.array([0, 3, 24]), shard)
    (file,) = shard.iterdir()
    table = parquet.read_table(file).to_pydict()
    assert table == {"age": [20, 23, 44], "weight": [50, 57.5, 110], "state": ["well", "well", "ill"]}
    assert len(task.train_data(Site("a", data_dir=shard))) == 3


def test_sites_without_a_directory_share_the_path(tmp_path):
    source = write_csv(tmp_path / "all.csv")
    task = create("tabular", {**OPTIONS, "path": str(source)})
    sites = [Site(f"s{number}", partition_id=number, num_partitions=2) for number in range(2)]
    assert [len(task.train_data(site)) + len(task.evaluation_data(site)) for site in sites] == [13, 12]


def test_the_centre_may_have_a_table_of_its_own(tmp_path):
    source = write_csv(tmp_path / "centre.csv", ROWS[:9])
    assert len(create("tabular", {**OPTIONS, "centre": str(source)}).centre_data()) == 9
    assert create("tabular", OPTIONS).centre_data() is None


def test_a_regression_target_is_partitioned_by_decile(tmp_path):
    source = write_csv(tmp_path / "a.csv", [[1, 1, number] for number in range(1000)])
    labels = create("tabular", {"target": "state", "columns": ["age"]}).labels(source)
    assert np.bincount(labels).tolist() == [100] * 10


def refused(directory, **options):
    with pytest.raises(TaskError) as caught:
        train_data(directory, **options)
    return caught.value


def test_a_missing_column_is_named_with_the_one_that_was_meant(tmp_path):
    path = write_csv(tmp_path / "a.csv", header=["age", "weihgts", "state"])
    error = refused(tmp_path)
    assert (error.message, error.hint) == (f"{path} has no column weight", "did you mean weihgts?")


def test_a_column_that_is_there_twice_is_refused(tmp_path):
    path = write_csv(tmp_path / "a.csv", header=["age", "age", "state"])
    assert refused(tmp_path, columns=["age"]).message == f"{path} has 2 columns age"


@pytest.mark.parametrize("value", ["thirty", "1,5", "1 2", "0x10"])
def test_a_value_that_is_no_number_is_named_with_its_row(tmp_path, value):
    path = write_csv(tmp_path / "a.csv", [*ROWS[:4], [value, 70, "ill"], *ROWS[4:]])
    assert refused(tmp_path).message == f"{path}: column age holds {value!r} in row 5, which is not a number"


def test_an_infinite_value_is_named_with_its_row(tmp_path):
    path = write_csv(tmp_path / "a.csv", [*ROWS[:2], ["inf", 70, "ill"]])
    assert refused(tmp_path).message == f"{path}: column age holds inf in row 3, which is not finite"


@pytest.mark.parametrize("value", ["", "NA", "nan", " "])
def test_an_empty_value_is_named_with_its_row(tmp_path, value):
    path = write_csv(tmp_path / "a.csv", [*ROWS[:2], [30, value, "ill"]])
    error = refused(tmp_path)
    assert error.message == f"{path}: column weight is empty in row 3"
    assert error.hint == 'fill it, or set task.missing = "mean"'


def test_an_unknown_class_is_named_with_its_row(tmp_path):
    path = write_csv(tmp_path / "a.csv", [*ROWS[:2], [30, 70, "dead"]])
    error = refused(tmp_path)
    assert error.message == f"{path}: column state holds 'dead' in row 3, which is not one of the classes"
    assert error.hint == "task.classes names well, ill; task.value_map maps other values to them"


def test_an_empty_class_is_named_with_its_row(tmp_path):
    path = write_csv(tmp_path / "a.csv", [*ROWS[:2], [30, 70, ""]])
    assert refused(tmp_path).message == f"{path}: column state is empty in row 3"


def test_an_empty_number_to_predict_is_named_with_its_row(tmp_path):
    path = write_csv(tmp_path / "a.csv", [[1, 2, 3], [1, 2, ""]])
    assert refused(tmp_path, classes=[], missing="mean").message == f"{path}: column state is empty in row 2"


def test_a_column_of_another_type_is_named(tmp_path):
    days = [datetime.date(2026, 1, day) for day in range(1, 11)]
    path = write_parquet(tmp_path / "a.parquet", age=days, weight=range(10), state=["ill"] * 10)
    assert refused(tmp_path).message == f"{path}: column age holds values of type date32[day], not numbers"


def test_an_empty_file_is_refused(tmp_path):
    path = tmp_path / "a.csv"
    path.touch()
    assert refused(tmp_path).message == f"{path} is empty"


def test_a_site_with_a_header_and_no_rows_is_named(tmp_path):
    path = write_csv(tmp_path / "a.csv", [])
    assert refused(tmp_path).message == f"site ward-3 has no examples in {path}"


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("a.parquet", b"PAR1 is not all that it takes"),
        ("a.csv.gz", b"\x1f\x8b is not all that it takes"),
    ],
)
def test_a_damaged_file_is_refused_by_its_path(tmp_path, name, content):
    (tmp_path / name).write_bytes(content)
    assert refused(tmp_path).message.startswith(f"cannot read {tmp_path / name}: ")


def test_a_file_cut_short_is_refused(tmp_path):
    path = write_parquet(tmp_path / "a.parquet", age=range(1000), weight=range(1000), state=["ill"] * 1000)
    path.write_bytes(path.read_bytes()[:-100])
    assert refused(tmp_path).message.startswith(f"cannot read {path}: ")


def test_a_directory_without_a_table_is_refused(tmp_path):
    (tmp_path / "readme.md").touch()
    assert refused(tmp_path).message == f"site ward-3 has no CSV, Parquet or Excel file in {tmp_path}"
    assert refused(tmp_path / "nowhere").message == f"there is no {tmp_path / 'nowhere'}"


def test_two_tables_are_refused(tmp_path):
    write_csv(tmp_path / "a.csv")
    write_csv(tmp_path / "b.csv")
    error = refused(tmp_path)
    assert (error.message, error.hint) == (
        f"site ward-3 has 2 tables in {tmp_path}: a.csv, b.csv",
        "register each table as a dataset with fl site dataset add, or keep only one in the directory; "
        "if one is the test set, name it in holdout.file",
    )


def test_a_site_without_any_data_is_named():
    assert refused(None).message == "site ward-3 has no data directory, and task.path is not set"


def test_another_kind_of_file_is_refused(tmp_path):
    path = tmp_path / "a.rds"
    path.touch()
    assert refused(None, path=str(path)).message == f"{path} is not a CSV, Parquet or Excel file"


def test_a_path_that_does_not_exist_is_refused(tmp_path):
    assert refused(None, path=str(tmp_path / "a.csv")).message == f"there is no {tmp_path / 'a.csv'}"


def test_nothing_to_divide_is_refused():
    with pytest.raises(TaskError, match="the task tabular has no table to divide"):
        create("tabular", OPTIONS).labels(None)


def test_layer_shapes_follow_the_options():
    model = create("tabular", {**OPTIONS, "hidden": []}).model()
    assert [tuple(parameter.shape) for parameter in model.parameters()] == [(2, 2), (2,)]
    model = create("tabular", {**OPTIONS, "hidden": [5], "classes": []}).model()
    assert [tuple(parameter.shape) for parameter in model.parameters()] == [(5, 2), (5,), (1, 5), (1,)]


# ---- more than numbers ----

WARDS = {"columns": ["age", "ward", "admitted", "fever"], "categories": {"ward": ["surgery", "medicine"]}}
KINDS = {**WARDS, "dates": {"admitted": "2024-01-01"}, "yes_no": ["fever"]}
MIXED = [
    (20 + day, ("surgery", " Medicine", "eyes")[day % 3], f"2024-01-{day + 1:02}", ("Ja", "no")[day % 2], "ill")
    for day in range(30)
]
MIXED_HEADER = ("age", "ward", "admitted", "fever", "state")


def test_categories_dates_and_booleans_are_inputs(tmp_path):
    write_csv(tmp_path / "a.csv", MIXED, MIXED_HEADER)
    task = create("tabular", {**OPTIONS, **KINDS, "hidden": []})
    site = Site("a", data_dir=tmp_path)
    age, surgery, medicine, other, admitted, fever = task.train_data(site).tensors[0].numpy().T
    assert task.model()[0].in_features == 6
    assert ((surgery + medicine + other) == 1).all()
    assert {*surgery, *medicine, *other} == {0, 1}
    assert np.allclose(age, admitted)  # a year older each day
    assert set(fever) == {0, 1}


def test_the_encoding_of_a_column_does_not_depend_on_a_sites_data(tmp_path):
    """A site where every ward is unknown, nobody has fever and all came the same day has the same inputs."""
    write_csv(tmp_path / "a.csv", [(50 + n, "ears", "1.3.2024", "0", "ill") for n in range(10)], MIXED_HEADER)
    task = create("tabular", {**OPTIONS, **KINDS, "value_map": {"ward": {}}})
    inputs = task.train_data(Site("a", data_dir=tmp_path)).tensors[0].numpy()
    assert (inputs[:, 1:] == [0, 0, 1, 0, 0]).all()


@pytest.mark.parametrize(
    ("written", "day"),
    [
        (["2024-03-01", "2024-03-02"], 0),
        (["01.03.2024", "2.3.2024"], 0),
        (["01/03/2024", "13/03/2024"], 0),
        (["03/01/2024", "03/13/2024"], 0),
        (["2024-03-01 10:15:00", "2024-03-02T00:00"], 0),
        (["20240229", "20240302"], -1),
    ],
)
def test_dates_are_read_in_any_order_that_a_file_shows(tmp_path, written, day):
    path = write_csv(tmp_path / "a.csv", [(text,) for text in written], ("since",))
    assert tables.open_table(path, ["since"]).days("since", datetime.date(2024, 3, 1))[0] == day


def test_a_date_with_two_readings_is_refused_with_both(tmp_path):
    rows = [(50, "eyes", "03/04/2024", "yes", "ill")] * 5
    path = write_csv(tmp_path / "a.csv", rows, MIXED_HEADER)
    error = refused(tmp_path, **KINDS)
    words = f"{path}: column admitted holds '03/04/2024' in row 1, which could start with the day or the month"
    assert (error.message, error.hint) == (words, "write dates as 2024-03-01")


@pytest.mark.parametrize(
    ("column", "value", "words"),
    [
        (2, "soon", "column admitted holds 'soon' in row 2, which is not a date"),
        (2, "31.2.2024", "column admitted holds '31.2.2024' in row 2, which is not a date"),
        (3, "38.5", "column fever holds '38.5' in row 2, which is neither yes nor no"),
        (1, "", "column ward is empty in row 2"),
    ],
)
def test_an_invalid_date_or_boolean_is_named_with_its_row(tmp_path, column, value, words):
    rows = [list(row) for row in MIXED]
    rows[1][column] = value
    write_csv(tmp_path / "a.csv", rows, MIXED_HEADER)
    assert words in refused(tmp_path, **KINDS).message


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"categories": {"wrad": ["a"]}}, "task.categories names wrad, which is not in task.columns"),
        ({"categories": {"age": ["a", "a"]}}, "task.categories.age is ['a', 'a'], must be a list of different values"),
        ({"categories": {"age": "surgery"}}, "task.categories.age is 'surgery', must be a list of different values"),
        ({"dates": {"age": "01.02.2024"}}, "task.dates.age is '01.02.2024', must be a date"),
        ({"dates": {"age": "2024-01-01"}, "yes_no": ["age"]}, "column age has two types"),
        ({"group": "age"}, "task.group is age, which is also a feature or the target"),
    ],
)
def test_invalid_column_options_are_refused_before_a_run(options, message):
    with pytest.raises(ConfigError) as caught:
        create("tabular", {**OPTIONS, **options})
    assert caught.value.message == message


# ---- people, not rows ----

VISITS = [(20 + person, 50 + visit, "ill", f"P{person:03}") for person in range(40) for visit in range(5)]
VISIT_HEADER = ("age", "weight", "state", "patient_id")


def ages(*datasets):
    return [set(data.tensors[0][:, 0].numpy().round(4).tolist()) for data in datasets]


def test_a_person_is_on_one_side_at_a_site(tmp_path):
    write_csv(tmp_path / "a.csv", VISITS, VISIT_HEADER)
    task, site = create("tabular", {**OPTIONS, "group": "Patient_ID"}), Site("a", data_dir=tmp_path)
    training, evaluation = ages(task.train_data(site), task.evaluation_data(site))
    assert (len(training), len(evaluation), len(training & evaluation)) == (32, 8, 0)
    assert task.train_data(site).tensors[0].shape == (160, 2)  # the column itself is no input


def test_a_person_belongs_to_one_site(tmp_path):
    path = write_csv(tmp_path / "all.csv", VISITS, VISIT_HEADER)
    task = create("tabular", {**OPTIONS, "group": "patient_id", "path": str(path)})
    sites = [Site(f"s{number}", partition_id=number, num_partitions=4) for number in range(4)]
    rows = [task.read_table(site)[1] // 5 for site in sites]
    assert sorted(np.concatenate(rows).tolist()) == [person for person in range(40) for _ in range(5)]
    assert sum(len(set(people)) for people in rows) == 40


def test_shards_of_people_keep_them_together(tmp_path):
    path = write_csv(tmp_path / "all.csv", VISITS, VISIT_HEADER)
    task = create("tabular", {**OPTIONS, "group": "patient_id"})
    parts = split(task.labels(path), 4, "quantity", seed=1, groups=task.example_groups(path))
    people = [set((part // 5).tolist()) for part in parts]
    assert sum(map(len, people)) == 40
    task.write_shard(path, parts[0], tmp_path)
    path.unlink()
    site = Site("a", data_dir=tmp_path)
    training, evaluation = ages(task.train_data(site), task.evaluation_data(site))
    assert len(training) + len(evaluation) == len(people[0])


def test_the_table_of_the_centre_needs_no_people(tmp_path):
    source = write_csv(tmp_path / "centre.csv", ROWS[:9])
    assert len(create("tabular", {**OPTIONS, "group": "patient_id", "centre": str(source)}).centre_data()) == 9


def test_a_row_without_a_group_is_refused(tmp_path):
    write_csv(tmp_path / "a.csv", [*VISITS, (30, 50, "ill", "")], VISIT_HEADER)
    assert "column patient_id is empty in row 201" in refused(tmp_path, group="patient_id").message


# ---- columns and targets of odd sizes ----


def test_one_odd_value_in_a_constant_column_outweighs_nothing(tmp_path):
    for odd in range(60):  # in training and in evaluation
        rows = [(20 + row, 21.3 + 1e-13 * (row % 2) + (0.4 if row == odd else 0), "ill") for row in range(60)]
        write_csv(tmp_path / "a.csv", rows)
        task, site = create("tabular", OPTIONS), Site("a", data_dir=tmp_path)
        for data in (task.train_data(site), task.evaluation_data(site)):
            assert data.tensors[0].abs().max() <= 10


def test_a_target_in_its_own_unit_is_named_with_what_to_set(tmp_path):
    write_csv(tmp_path / "a.csv", [(row % 50, row % 7, 4000 + 40 * row) for row in range(100)])
    task = create("tabular", {"target": "state", "columns": ["age", "weight"]})
    with pytest.raises(TaskError) as caught:
        centralised(task, TrainingConfig(), epochs=20, seed=1, site=Site("a", data_dir=tmp_path))
    assert caught.value.message == "training diverged, because state is far from 0"
    assert "task.target_mean and task.target_std" in caught.value.hint
    (note,) = task.data_summary(Site("a", data_dir=tmp_path)).notes[1:]
    assert "task.target_mean = 6000.0 and task.target_std = 1200.0" in note


def test_with_a_scale_of_all_sites_a_number_is_the_same_input_everywhere(tmp_path):
    for name, rows in (("old", ROWS[10:]), ("young", ROWS[:12])):
        (tmp_path / name).mkdir()
        write_csv(tmp_path / name / "a.csv", rows)
    scale = {"age": [30.0, 10.0]}
    for name in ("old", "young"):
        inputs = train_data(tmp_path / name, scale=scale).tensors[0].numpy()
        ages = np.array([row[0] for row in (ROWS[10:] if name == "old" else ROWS[:12])])
        assert {round(float(value), 5) for value in inputs[:, 0]} <= {round((age - 30) / 10, 5) for age in ages}
    own = [train_data(tmp_path / name).tensors[0].numpy()[:, 0].mean() for name in ("old", "young")]
    assert own == pytest.approx([0, 0], abs=1e-6)  # without one, each site centres on its own mean


@pytest.mark.parametrize(
    ("scale", "words"),
    [
        ({"height": [1, 2]}, "task.scale names height"),
        ({"age": [1]}, "task.scale.age is"),
        ({"age": [1, 0]}, "a standard deviation above 0"),
    ],
)
def test_an_invalid_scale_is_refused(scale, words):
    with pytest.raises(ConfigError, match=words):
        create("tabular", {**OPTIONS, "scale": scale})


def own_names(directory, **rename):
    task = create("tabular", OPTIONS)
    return task.train_data(Site("ward-3", data_dir=directory, task=SiteTask(rename=rename)))


@pytest.mark.parametrize("kind", ["csv", "parquet"])
def test_a_site_with_other_names_and_units_gives_the_same_examples(tmp_path, kind):
    (tmp_path / "as-named").mkdir()
    (tmp_path / "own").mkdir()
    write_csv(tmp_path / "as-named" / "a.csv")
    ages, weights, states = zip(*ROWS, strict=True)
    grams = [weight * 1000 for weight in weights]
    if kind == "csv":
        rows = list(zip(states, grams, ages, strict=True))
        write_csv(tmp_path / "own" / "a.csv", rows, ("state", "Gewicht (g)", "years"), ";")
    else:
        write_parquet(tmp_path / "own" / "a.parquet", state=states, **{"Gewicht (g)": grams}, years=ages)
    found = own_names(tmp_path / "own", age="years", weight={"column": "Gewicht (g)", "factor": 0.001})
    for one, other in zip(found, train_data(tmp_path / "as-named"), strict=True):
        assert all(np.allclose(a, b, atol=1e-6) for a, b in zip(one, other, strict=True))


def test_a_renamed_column_that_is_missing_has_the_run_files_name_at_the_centre(tmp_path):
    write_csv(tmp_path / "a.csv")
    with pytest.raises(TaskError, match="has no column secret_name") as refused:
        own_names(tmp_path, age="secret_name")
    assert refused.value.public == "there is no column age"


@pytest.mark.parametrize("wrong", [3, {"colum": "a"}, {"column": "a", "factor": 0}, {"factor": "2"}, ""])
def test_a_malformed_rename_is_refused(wrong):
    with pytest.raises(ConfigError, match=r"task\.rename\.age"):
        SiteTask(rename={"age": wrong})


def test_site_settings_round_trip_through_one_ascii_string():
    own = SiteTask(rename={"age": 'Alter in "Jahren"', "crp": {"column": "c", "factor": 2}})
    assert SiteTask.decode(own.encode()) == own
    assert own.encode().isascii()
