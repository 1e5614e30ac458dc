"""Named datasets: the owner's commands, and what the runner gets for a run's dataset."""

import shutil

import pytest

from edge.owner import datasets
from edge.owner.datasets import dataset_paths
from fl.data.access import DataAccess
from fl.data.declarations import Declarations
from fl.errors import ConfigError, RefusedError
from fl.policy.loader import Policy
from fl.policy.owner_policy import OPEN
from tests.support.owner import Owner
from tests.support.policies import STRICT, opened

pytestmark = pytest.mark.guarantee


@pytest.fixture
def owner(tmp_path, capsys):
    owner = Owner(tmp_path, capsys)
    owner.home.policy.write_text(opened())
    return owner


def resolve(owner, name, **options):
    return datasets.resolve(owner.home, owner.home.site(), name, **options)


def refusal(owner, name, **options):
    with pytest.raises(RefusedError) as caught:
        resolve(owner, name, **options)
    assert str(owner.directory) not in caught.value.message
    return caught.value.message


def checks(owner, *names, status=0):
    found = owner.json("dataset", "check", *names, status=status)["checks"]
    return {(it["dataset"], it["check"]): f"{it['status']}: {it['detail']}" for it in found}


# ---- which dataset a run gets ----


def test_a_site_without_datasets_offers_its_data_dir_as_the_default(owner):
    data = owner.table("data")
    owner.configure(f'data_dir = "{data}"\n[task.rename]\nyears = "age"')
    assert resolve(owner, "") == resolve(owner, "default", project="any")
    assert (resolve(owner, "").path, resolve(owner, "").task.rename) == (data, {"years": "age"})
    assert resolve(owner, "").access(OPEN) == DataAccess()
    assert resolve(owner, "").access(Policy()) == DataAccess(is_confined=True, declarations=Declarations())
    assert "no dataset heart" in refusal(owner, "heart")
    assert [(it["name"], it["declared"]) for it in owner.json("dataset", "list")] == [("default", False)]


def test_a_dataset_applies_as_soon_as_it_is_added_or_removed(owner, monkeypatch):
    data, heart = owner.table("data"), owner.table("heart")
    owner.configure(f'data_dir = "{data}"')
    assert resolve(owner, "").path == data
    monkeypatch.chdir(owner.directory)
    options = ["--columns", "years, ill", "--id-column", "patient", "--population", "adults", "--rename", "years=age"]
    assert "runs that name no dataset are now refused" in owner.run("dataset", "add", "heart", "heart", *options)
    found = resolve(owner, "heart")
    assert (found.path, found.task.rename) == (heart, {"years": "age"})
    expected = DataAccess(
        dataset="heart", columns=("years", "ill"), id_column="patient", budget="adults", is_confined=True
    )
    assert found.access() == expected
    assert "no default dataset" in refusal(owner, "")
    owner.run("dataset", "add", "default", data)
    assert resolve(owner, "").name == "default"
    assert f"heart {heart} all years, ill patient adults default {data}" in owner.run("dataset", "list")
    owner.run("dataset", "remove", "heart")
    assert "no dataset heart" in refusal(owner, "heart")
    assert "now offers no data" in owner.run("dataset", "remove", "default")
    assert "no default dataset" in refusal(owner, "")
    assert (heart / "t.csv").exists()


def test_a_dataset_of_another_project_is_refused_like_one_that_does_not_exist(owner):
    owner.run("dataset", "add", "lung", owner.table("lung"))
    unknown = refusal(owner, "heart", project="sepsis")
    heart = owner.table("heart")
    owner.run("dataset", "add", "heart", heart, "--projects", "cardio,xray")
    assert resolve(owner, "heart", project="xray").name == "heart"
    shutil.rmtree(heart)  # nor does a problem with the dataset reveal it
    assert refusal(owner, "heart", project="sepsis") == refusal(owner, "heart", project="") == unknown
    assert "lung" not in unknown


def test_the_policy_supplies_columns_only_to_a_dataset_that_lists_none():
    policy = Policy.from_tables({"version": 2, "data": {"columns": ["age"], "id_column": "patient"}})
    open_access = datasets.from_table("a", {"path": "/a"}).access(policy)
    assert (open_access.columns, open_access.id_column) == (("age",), "patient")
    assert datasets.from_table("a", {"path": "/a", "columns": []}).access(policy).columns == ()


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "is empty"),
        ('[dataset.a]\npath = "/a"', "unknown key dataset"),
        ('[datasets]\npath = "/a"', "each dataset must be a table"),
        ('[datasets.Heart]\npath = "/a"', "lower-case"),
        ("[datasets.a]", "dataset a: path is missing"),
        ('[datasets.a]\npath = "data"', "must be an absolute path"),
        ('[datasets.a]\npath = "/a/../b"', "must be an absolute path"),
        ('[datasets.a]\npath = "/a"\ncolumn = []', "dataset a: unknown key column"),
        ('[datasets.a]\npath = "/a"\npopulation = "../x"', "population is '../x'"),
        ('[datasets.a]\npath = "/a"\nprojects = ["a b"]', "not valid as a project"),
        ('[datasets.a]\npath = "/a"\ndescription = "\\u001b[2J"', "description must be one line"),
    ],
)
def test_an_invalid_file_refuses_all_work_and_only_its_owner_sees_why(owner, text, message):
    owner.configure(f'data_dir = "{owner.directory}"')
    owner.home.datasets.write_text(text)
    assert refusal(owner, "") == datasets.UNUSABLE
    assert message in owner.run("dataset", "check", status=2)


def test_no_truncation_of_the_file_lifts_a_restriction(owner):
    owner.run("dataset", "add", "heart", owner.table("heart"), "--columns", "age", "--projects", "cardio")
    text, whole = owner.home.datasets.read_text(), dict(datasets.load(owner.home))
    for length in range(len(text)):
        try:
            assert datasets.parse(text[:length], owner.home.datasets) in ({}, whole)
        except ConfigError:
            continue


def test_a_site_with_a_pinned_key_accepts_only_signed_datasets(owner):
    heart, key = owner.table("heart"), owner.pin_key()
    assert "requires a signed datasets.toml" in owner.run("dataset", "add", "heart", heart, status=2)
    owner.run("dataset", "add", "heart", heart, "--projects", "cardio", "--key", key)
    assert resolve(owner, "heart").projects == ("cardio",)
    owner.home.datasets.write_text(owner.home.datasets.read_text().replace("cardio", "sepsis"))
    assert refusal(owner, "heart") == datasets.UNUSABLE
    owner.run("dataset", "add", "lung", heart, "--key", key, status=2)
    owner.sign(owner.home.datasets, key)
    assert resolve(owner, "heart").projects == ("sepsis",)
    owner.home.datasets.unlink()
    assert refusal(owner, "") == datasets.UNUSABLE


# ---- paths ----


def test_a_path_that_later_becomes_a_symbolic_link_is_refused(owner):
    heart, staff = owner.table("heart"), owner.table("staff")
    (owner.directory / "latest").symlink_to(heart)
    owner.run("dataset", "add", "heart", owner.directory / "latest")
    assert resolve(owner, "heart").path == heart
    shutil.rmtree(heart)
    assert "cannot be used" in refusal(owner, "heart")
    heart.symlink_to(staff)
    assert "cannot be used" in refusal(owner, "heart")
    assert checks(owner, status=2)["heart", "path"] == f"failed: {heart} leads to {staff} through a symbolic link"


@pytest.mark.parametrize("settled_ns", [dataset_paths._SETTLED_NS, -(10**18)], ids=["recent", "cached"])
def test_a_link_that_leaves_the_dataset_is_refused_at_any_depth(owner, monkeypatch, settled_ns):
    monkeypatch.setattr(dataset_paths, "_SETTLED_NS", settled_ns)
    heart, staff = owner.table("heart"), owner.table("heart-staff")
    (heart / "a" / "b").mkdir(parents=True)
    (heart / "a" / "b" / "link.csv").symlink_to(owner.directory / "hop")
    (owner.directory / "hop").symlink_to(heart / "t.csv")
    owner.run("dataset", "add", "heart", heart)
    assert resolve(owner, "heart").path == heart
    (owner.directory / "hop").unlink()
    (owner.directory / "hop").symlink_to(staff / "t.csv")
    assert "cannot be used" in refusal(owner, "heart")
    assert "link.csv leads out of the dataset" in checks(owner, status=2)["heart", "path"]


def test_a_link_that_is_added_later_is_refused(owner):
    heart = owner.table("heart")
    owner.run("dataset", "add", "heart", heart)
    resolve(owner, "heart")
    (heart / "keys").symlink_to(owner.home.path)
    assert "cannot be used" in refusal(owner, "heart")


def test_the_links_of_a_kubernetes_volume_are_accepted(owner):
    volume = owner.directory / "volume"
    volume.mkdir()
    owner.table("volume/..2026_01_05_12_00_00.123456789")
    (volume / "..data").symlink_to("..2026_01_05_12_00_00.123456789")
    (volume / "t.csv").symlink_to("..data/t.csv")
    for name, path in {"directory": volume, "file": volume / "t.csv"}.items():
        owner.run("dataset", "add", name, path)
        assert resolve(owner, name).path == path


def test_the_state_directory_is_never_a_dataset(owner):
    owner.home.keys.mkdir()
    for path in (owner.directory, owner.home.path, owner.home.keys):
        assert "state directory" in owner.run("dataset", "add", "all", path, status=2)
        assert not owner.home.datasets.exists()
    owner.run("dataset", "add", "own", owner.table("site/data"))
    owner.home.datasets.write_text(f'[datasets.all]\npath = "{owner.directory}"')
    assert "cannot be used" in refusal(owner, "all")


def test_with_task_pods_the_runner_need_not_see_the_data(owner):
    path = owner.directory / "mounted-in-pods"
    assert "no such file or directory" in owner.run("dataset", "add", "heart", path, status=2)
    owner.configure('pods = "pods.toml"')
    owner.run("dataset", "add", "heart", path)
    assert resolve(owner, "heart").path == path
    assert "mounted only in task pods" in checks(owner)["heart", "path"]


# ---- editing ----


def test_edits_keep_the_comments_and_the_other_datasets(owner):
    kept = '# contract 17\r\n[datasets.heart-2]\r\npath = "/b"  # on the NAS\r\n'
    removed = '[datasets.heart]\r\npath = "/a"\r\n[datasets.heart.task.rename]\r\na = "b"\r\n\r\n'
    owner.home.datasets.write_bytes(f"\ufeff{removed}{kept}".encode())
    owner.run("dataset", "add", "lung", owner.table("lung"))
    assert owner.json("dataset", "remove", "heart")["remaining"] == ["heart-2", "lung"]
    assert kept.encode() in owner.home.datasets.read_bytes()
    assert "already exists" in owner.run("dataset", "add", "lung", owner.directory / "lung", status=2)
    assert "did you mean lung?" in owner.run("dataset", "remove", "lungs", status=2)


def test_a_file_that_cannot_be_edited_safely_is_left_alone(owner):
    text, lung = 'datasets = { heart = { path = "/a" } }\n', owner.table("lung")
    owner.home.datasets.write_text(text)
    assert "edit it by hand" in owner.run("dataset", "remove", "heart", status=2)
    assert "edit it by hand" in owner.run("dataset", "add", "lung", lung, status=2)
    assert owner.home.datasets.read_text() == text
    owner.home.datasets.unlink()
    owner.home.datasets.symlink_to(owner.directory / "config-map" / "datasets.toml")
    assert datasets.declared(owner.home) is None
    assert "is a symbolic link" in owner.run("dataset", "add", "lung", lung, status=2)


def test_adding_data_again_does_not_start_a_new_privacy_budget(owner):
    heart, export = owner.table("heart"), owner.table("export")
    owner.run("dataset", "add", "heart", heart, "--population", "adults")
    owner.run("dataset", "add", "part", heart / "t.csv", "--population", "fresh", status=2)
    owner.run("dataset", "remove", "heart")
    for name, path in {"heart": export, "renamed": heart}.items():
        output = owner.run("dataset", "add", name, path, "--population", "fresh", status=2)
        assert "is charged to the population adults" in output
        assert owner.json("dataset", "add", name, path)["population"] == "adults"
        owner.run("dataset", "remove", name)
    owner.run("dataset", "add", "heart", export, "--population", "fresh", "--other-people")
    assert resolve(owner, "heart").access().budget == "fresh"


def test_a_data_dir_with_spending_stays_on_the_common_budget(owner):
    data = owner.table("data")
    owner.configure(f'data_dir = "{data}"')
    owner.home.secagg.mkdir()
    Policy().privacy.ledger(owner.home.secagg / "privacy.jsonl").begin("2026", "a first entry")
    assert "common privacy budget" in owner.run("dataset", "add", "heart", data, "--population", "fresh", status=2)


# ---- check ----


def test_the_check_counts_rows_and_people_against_the_policy(owner):
    owner.home.policy.write_text(STRICT.replace("# min_people = 10", "min_people = 31"))
    owner.run("dataset", "add", "heart", owner.table("heart"), "--id-column", "Patient")
    owner.run("dataset", "add", "tiny", owner.table("tiny", "\ufeffage;ill\r\n68,5;1\r\n"))
    found = checks(owner, status=2)
    assert found["heart", "rows"] == "ok: 60; data.min_rows = 10"
    assert found["heart", "people"] == "failed: 30, but the policy has data.min_people = 31"
    assert found["tiny", "rows"] == "failed: 1, but the policy has data.min_rows = 10"
    assert "needs the dataset's id_column" in found["tiny", "people"]


def test_the_check_names_missing_columns_after_applying_the_mapping(owner):
    heart = owner.table("heart")
    (owner.directory / "mapping.toml").write_text('[task.rename]\nyears = { column = "age", factor = 1.0 }')
    owner.run("dataset", "add", "good", heart, "--columns", "years", "--mapping", owner.directory / "mapping.toml")
    owner.run("dataset", "add", "bad", heart, "--columns", "years,ill,crp")
    assert checks(owner, "good")["good", "rows"] == "ok: 60"
    assert "has no column years, crp" in checks(owner, "bad", status=2)["bad", "data"]


def test_two_tables_in_one_directory_are_declared_as_two_datasets(owner):
    both = owner.table("both")
    (both / "u.csv").write_text("crp\n1\n2\n")
    for name, path in {"both": both, "t": both / "t.csv", "u": both / "u.csv"}.items():
        owner.run("dataset", "add", name, path)
    found = checks(owner, status=2)
    assert "has 2 tables" in found["both", "data"]
    assert (found["t", "rows"], found["u", "rows"]) == ("ok: 60", "ok: 2")
    (both / "u.csv").rename(both / "test.csv")
    assert "a run must name the test set in [holdout]" in checks(owner, "both")["both", "layout"]


def test_the_check_counts_images_and_skips_an_unknown_format(owner):
    for name in ("scans/ill/1.png", "scans/well/2.png", "arrays/train.npz"):
        (owner.directory / name).parent.mkdir(parents=True)
        (owner.directory / name).touch()
    for name in ("scans", "arrays"):
        owner.run("dataset", "add", name, owner.directory / name)
    found = checks(owner)
    assert found["scans", "images"] == "ok: 2"
    assert found["arrays", "data"].startswith("skipped")


def test_the_check_finds_people_who_are_charged_to_two_budgets(owner):
    tables = {"a": "id\n007\n8\n", "b": "id\n7\n9\n", "c": "id\n1\n", "d": "id\n1\n"}
    for name, population in {"a": "one", "b": "two", "c": "three", "d": "three"}.items():
        owner.run(
            "dataset", "add", name, owner.table(name, tables[name]), "--id-column", "id", "--population", population
        )
    assert [name for name, check in checks(owner) if check == "population"] == ["a", "b"]
    assert checks(owner, "a")["a", "population"].startswith("warning: shares 1 ID with b")
