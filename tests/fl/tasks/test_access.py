"""The owner's restrictions in the built-in tasks: columns, the ID column, confinement, blank rows and privacy units."""

import dataclasses

import numpy as np
import pytest
import torch
from torch.utils.data import TensorDataset

from fl import disclosure
from fl.data.access import DataAccess
from fl.data.column_mapping import SiteTask
from fl.errors import TaskError
from fl.policy.data import DataPolicy, check_access
from fl.policy.owner_policy import OwnerPolicy
from fl.secagg.errors import PolicyError
from fl.tasks import Site, TrainingConfig, create
from fl.tasks.builtin.tabular import Tabular
from fl.tasks.data.units import count_people
from fl.tasks.per_example.records import Records
from fl.tasks.per_example.sums import sum_gradients
from fl.tasks.registry.columns import columns_of
from fl.tasks.trainer.loop import initial_arrays
from tests.support.images import saved

pytestmark = pytest.mark.guarantee

TABULAR = {"target": "ill", "classes": ["no", "yes"], "columns": ["age"], "scale": {"age": [50, 10]}, "hidden": []}
IMAGES = {"classes": ["no", "yes"], "size": 8, "channels": 1, "width": 8}
ROWS = [f"P{row // 3},{30 + row},{row % 7},{'yes' if row % 3 == 0 else 'no'}" for row in range(60)]


def tabular(**options):
    return create("tabular", TABULAR | ({"scale": {}} if "columns" in options else {}) | options)


def written(directory, rows=ROWS, header="pid,age,crp,ill"):
    directory.mkdir(exist_ok=True)
    (directory / "t.csv").write_text("\n".join(filter(None, [header, *rows])) + "\n")
    return directory


def strict(data_dir, *, protects=None, mapping=None, **policy):
    site = Site("a", data_dir, task=mapping or SiteTask(), access=DataAccess(is_confined=True), secret=bool(protects))
    return OwnerPolicy(data=DataPolicy(**policy)).restrict(site, protects, is_masked=False)


def pictures(root, number=10, name="{label}/{image}.png"):
    for image in range(number):
        path = root / name.format(label=("no", "yes")[image % 2], image=image)
        saved(path, np.full((8, 8), 10 * image, np.uint8))
    return root


def refusal(call, *arguments):
    """The text that the centre receives."""
    with pytest.raises((TaskError, PolicyError)) as caught:
        call(*arguments)
    return disclosure.public(caught.value)


# ---- columns ----


@pytest.mark.parametrize(
    ("table", "expected"),
    [
        ({"name": "tabular", **TABULAR, "group": "pid"}, ("age", "ill", "pid")),
        ({"name": "text", "base": "m", "prompt": "question"}, ("text", "question")),
        ({"name": "text", "base": "m", "classes": ["a", "b"]}, ("text", "label")),
        ({"name": "images", "label_column": "dx", "group": "pid"}, ("dx", "pid")),
        ({"name": "images", "group": "folder"}, ()),
        ({"name": "digits"}, ()),
        ({"name": "mine:Task"}, None),
        ({"name": "tabular", "columns": 3}, None),
        ({}, None),
    ],
)
def test_the_columns_of_a_task_table_are_known_without_data(table, expected):
    assert columns_of(table) == expected


@pytest.mark.parametrize("options", [{"columns": ["crp"]}, {"columns": [" CRP"]}, {"target": "crp", "classes": []}])
def test_a_column_that_the_owner_has_not_listed_is_refused_before_and_while_reading(tmp_path, options):
    site = strict(written(tmp_path), columns=("age", "ill"))
    assert "has not allowed the column" in refusal(check_access, tabular(**options), site)
    assert "has not allowed the column" in refusal(tabular(**options).train_data, site)
    assert len(tabular(**options, group="pid").train_data(Site("a", tmp_path)))


def test_an_allowed_column_may_be_spelled_differently_and_is_read_in_the_owners_spelling(tmp_path):
    site = strict(written(tmp_path, header="pid,age,Age,ill"), columns=("age", "ill"))
    assert tabular(columns=["Age"]).survey(site).values["Age"].tolist() == list(range(30, 90))


def test_a_renamed_column_does_not_allow_the_sites_other_column_of_that_name(tmp_path):
    site = strict(written(tmp_path), columns=("age", "ill"), mapping=SiteTask(rename={"age": "crp"}))
    assert tabular().survey(site).values["age"].max() == 6
    assert "has not allowed the column AGE" in refusal(check_access, tabular(columns=["AGE"]), site)


@pytest.mark.parametrize("name", ["patient", "pid", "PID", " pid"])
@pytest.mark.parametrize("key", ["columns", "target"])
def test_the_id_column_is_never_a_feature_or_a_target(tmp_path, name, key):
    mapping = SiteTask(rename={"patient": "pid"})
    site = strict(written(tmp_path), id_column="patient", columns=("patient", "age", "ill"), mapping=mapping)
    task = tabular(**{key: [name] if key == "columns" else name})
    assert "is the site's id_column" in refusal(check_access, task, site)
    assert "is the site's id_column" in task.survey(site).unreadable[0]


def test_a_run_files_header_cannot_rename_a_column_into_an_allowed_one(tmp_path):
    task = tabular(header=["x", "y", "age", "ill"])
    site = strict(written(tmp_path, header=""), columns=("age", "ill"))
    assert "the site's owner must list its columns" in refusal(task.train_data, site)
    named = dataclasses.replace(site, task=SiteTask(header=("pid", "age", "crp", "ill")))
    assert task.survey(named).values["age"].min() == 30


def test_a_label_column_that_is_found_by_its_usual_name_must_be_allowed_too(tmp_path):
    rows = [f"{image}.png,{('no', 'yes')[image % 2]}" for image in range(10)]
    root, task = written(pictures(tmp_path, name="{image}.png"), rows, "file,diagnosis"), create("images", IMAGES)
    assert "not allowed the column diagnosis" in refusal(task.train_data, strict(root, columns=("file",)))
    assert len(task.train_data(strict(root, columns=("file", "diagnosis"))))


# ---- people ----


def test_the_id_column_defines_people_and_the_split_without_a_group_in_the_run_file(tmp_path):
    site, task = strict(written(tmp_path), id_column="pid"), tabular()
    assert count_people(task, site) == task.survey(site).people == 20
    assert not {*task.person_ids(site, "training")} & {*task.person_ids(site, "evaluation")}
    assert torch.equal(task.train_data(site).tensors[0], tabular(group="PID").train_data(site).tensors[0])


def test_the_id_column_does_not_move_a_split_by_position(tmp_path):
    before = Site("a", written(tmp_path), split="position")
    after = OwnerPolicy(data=DataPolicy(id_column="pid")).restrict(before, None, is_masked=False)
    assert torch.equal(tabular().train_data(before).tensors[0], tabular().train_data(after).tensors[0])


def test_a_group_cannot_count_the_values_of_another_column(tmp_path):
    task = tabular(group="crp")
    assert task.survey(Site("a", written(tmp_path))).people == 7
    assert task.survey(strict(tmp_path)).people is None
    assert "has declared pid as id_column" in refusal(check_access, task, strict(tmp_path, id_column="pid"))
    assert "only the site's owner may identify" in refusal(check_access, task, strict(tmp_path, protects="patient"))


def test_the_id_column_groups_images_by_folder(tmp_path):
    site = strict(pictures(tmp_path, name="{label}/P{image}/0.png"), id_column="folder")
    assert create("images", IMAGES).survey(site).people == 10


# ---- confinement ----


@pytest.mark.parametrize(
    ("name", "options"), [("tabular", TABULAR), ("images", IMAGES), ("images", {}), ("text", {"base": "m"})]
)
def test_a_confined_site_without_a_dataset_reads_no_path_of_the_run_file(tmp_path, name, options):
    task = create(name, options | {"path": str(written(tmp_path) / "t.csv")})
    for call in (lambda: check_access(task, strict(None)), lambda: task.train_data(strict(None))):
        assert refusal(call).startswith("site a has no dataset")
    check_access(task, Site("a"))


def test_a_confined_site_does_not_read_the_classes_of_images_from_a_path(tmp_path):
    task = create("images", {"path": str(pictures(tmp_path / "other"))})
    assert "task.classes is not set" in refusal(check_access, task, strict(pictures(tmp_path / "own")))


def test_the_bundled_digits_need_no_dataset():
    assert len(create("digits", {}).train_data(strict(None, columns=(), id_column="pid")))


@pytest.mark.parametrize(
    ("name", "options", "link", "target"),
    [
        ("tabular", TABULAR | {"group": "pid"}, "t.csv", "t.csv"),
        ("digits", {}, "digits.npz", "digits.npz"),
        ("images", IMAGES, "no", "no"),
        ("images", IMAGES, "no/0.png", "no/0.png"),
    ],
)
def test_a_link_out_of_the_dataset_is_followed_only_without_confinement(tmp_path, name, options, link, target):
    outside, root = pictures(written(tmp_path / "outside")), tmp_path / "dataset"
    create("digits", {}).write_shard(None, np.arange(20), outside)
    if name == "images":
        pictures(root, name="yes/{image}.png")
    (root / link).parent.mkdir(parents=True, exist_ok=True)
    (root / link).symlink_to(outside / target)
    task = create(name, options)
    assert refusal(task.train_data, strict(root)) == "a symbolic link leads out of the site's dataset"
    assert len(task.train_data(Site("a", root)))


def test_a_dataset_may_be_one_file_or_contain_links_within_itself(tmp_path):
    table = written(tmp_path / "..data") / "t.csv"
    (tmp_path / "t.csv").symlink_to(table)
    assert tabular().survey(strict(table)).rows == tabular().survey(strict(tmp_path)).rows == 60


def test_a_base_model_must_be_in_a_declared_directory(tmp_path):
    site = strict(written(tmp_path / "data"), model_dirs=(str(tmp_path / "models"),))
    (tmp_path / "models").mkdir()
    (tmp_path / "models" / "link").symlink_to(tmp_path / "private")
    for base in ("models/bert", "data/bert"):
        check_access(create("text", {"base": str(tmp_path / base)}), site)
    for base in ("private", "models/../private", "models/link"):
        assert "data.model_dirs" in refusal(check_access, create("text", {"base": str(tmp_path / base)}), site)


# ---- invalid rows under differential privacy ----

INVALID = ["P1,31,1,congenital", "P1,31,1,", "P1,old,1,no", "P1,inf,1,no", "P1,,1,no", "P1,31,1,no,extra", ",31,1,no"]


def gradient(task, site):
    return sum_gradients(task, initial_arrays(task, 1), site, TrainingConfig(device="cpu"), clip=1.0, seed=1)


@pytest.mark.parametrize("row", INVALID)
def test_an_invalid_row_changes_neither_readiness_nor_the_number_of_rows(tmp_path, row):
    root = written(tmp_path, [*ROWS, row])
    survey = tabular().survey(strict(root, protects="record", id_column="pid"))
    assert (survey.rows, survey.unreadable, survey.refused) == (61, (), ())
    assert tabular().survey(strict(root, id_column="pid")).refused


@pytest.mark.parametrize("options", [{"yes_no": ["crp"]}, {"dates": {"crp": "2020-01-01"}}, {}])
def test_an_invalid_or_ambiguous_value_of_any_kind_counts_as_missing(tmp_path, options):
    valid = "2021-01-01" if "dates" in options else "1"
    rows = [f"P;1;{value};no" for value in (valid, valid, "11.250", "maybe")]
    survey = tabular(columns=["crp"], **options).survey(
        strict(written(tmp_path, rows, "pid;age;crp;ill"), protects="record")
    )
    assert (np.isnan(survey.values["crp"]).tolist(), survey.refused) == ([False, False, True, True], ())


def test_skipping_rows_without_a_target_does_not_count_a_rare_value(tmp_path):
    task = tabular(missing_target="skip", value_map={"ill": {"NA": ["congenital"]}})
    assert task.survey(strict(written(tmp_path, [*ROWS, INVALID[0]]), protects="record")).rows == 61


@pytest.mark.parametrize("options", [{}, {"hidden": [4]}, {"target": "crp", "classes": []}])
def test_blank_rows_are_counted_but_add_no_gradient(tmp_path, options):
    task, rows = tabular(**options), [f"Q{number},old,x,congenital" for number in range(20)]
    clean = gradient(task, strict(written(tmp_path / "clean"), protects="record"))
    mixed = gradient(task, strict(written(tmp_path / "mixed", [*ROWS, *rows]), protects="record"))
    assert mixed.num_examples > clean.num_examples
    assert mixed.vector == pytest.approx(clean.vector, abs=1e-5)


def test_site_level_privacy_trains_without_the_invalid_rows(tmp_path):
    site = strict(written(tmp_path, [*ROWS, *INVALID[:5]]), protects="site")
    parts = tabular().train_data(site), tabular().evaluation_data(site)
    assert sum(map(len, parts)) == 60
    assert all(part.tensors[0].isfinite().all() for part in parts)


def test_a_damaged_image_and_one_of_an_unknown_class_are_blank(tmp_path):
    task, clean = create("images", IMAGES), strict(pictures(tmp_path / "clean"), protects="record")
    root = pictures(pictures(tmp_path / "mixed"), 4, "congenital/{image}.png")
    for image in range(4):
        (root / "congenital" / f"{image}.png").write_bytes(b"other %d" % image)
        (root / "no" / f"damaged{image}.png").write_bytes(b"damaged %d" % image)
    mixed = strict(root, protects="record")
    survey = task.survey(mixed)
    assert (survey.rows, np.isnan(survey.values["class"]).sum(), survey.refused) == (18, 4, ())
    assert gradient(task, mixed).vector == pytest.approx(gradient(task, clean).vector, abs=1e-4)
    assert task.survey(strict(root)).refused


# ---- privacy units ----


@dataclasses.dataclass(frozen=True, kw_only=True)
class Balanced(Tabular):
    def train_data(self, site):
        inputs, targets = super().train_data(site).tensors
        return TensorDataset(inputs.repeat_interleave(1 + 19 * targets, 0), targets.repeat_interleave(1 + 19 * targets))


@dataclasses.dataclass(frozen=True, kw_only=True)
class Declared(Balanced):
    def source_rows(self, site, part):
        rows = super().source_rows(site, part)
        return rows.repeat(1 + 19 * Tabular.train_data(self, site).tensors[1].numpy()) if part == "training" else rows


@dataclasses.dataclass(frozen=True, kw_only=True)
class Inflated(Balanced):
    def source_rows(self, site, part):
        return np.arange(len(self.train_data(site)))


def subclass(cls, **options):
    return cls(**vars(tabular(**options)))


@pytest.mark.parametrize(("protects", "hook"), [("record", "source_rows"), ("patient", "patients")])
def test_a_task_that_builds_its_own_examples_must_declare_whom_they_belong_to(tmp_path, protects, hook):
    task = subclass(Balanced, **({"group": "pid"} if protects == "patient" else {}))
    site = strict(written(tmp_path), protects=protects, id_column="pid")
    assert f"implement its {hook} method" in refusal(Records.of, task, site, "training", protects)


def test_at_an_open_site_each_example_is_a_record(tmp_path):
    assert len(Records.of(subclass(Balanced, group=""), Site("a", written(tmp_path)), "training")) > 60


def test_the_copies_of_a_declared_row_count_once(tmp_path):
    site = strict(written(tmp_path), protects="record", id_column="pid")
    repeated, plain = gradient(subclass(Declared), site), gradient(tabular(), site)
    assert repeated.num_examples == plain.num_examples
    assert repeated.vector == pytest.approx(plain.vector, abs=1e-4)


def test_more_records_than_rows_are_refused(tmp_path):
    site = strict(written(tmp_path), protects="record")
    assert "not training rows" in refusal(Records.of, subclass(Inflated), site, "training")
