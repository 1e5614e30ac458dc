"""The codes and categories that ``fl site dataset add`` and ``propose`` find, withhold and store."""

import io

import pytest

from edge.fleet.config.dataset_config import DatasetConfig
from edge.owner import datasets
from edge.owner.admission import admit
from fl.data.access import DataAccess
from fl.data.declarations import Declarations
from fl.errors import ConfigError
from fl.policy.loader import Policy
from fl.policy.templates import PRESETS
from tests.support.approvals import MASKED, a_request
from tests.support.owner import Owner


@pytest.fixture
def owner(tmp_path, capsys):
    owner = Owner(tmp_path, capsys)
    owner.home.policy.write_text(PRESETS["strict"])
    return owner


def add(owner, *options, **columns):
    """Declare 40 people with six visits each; a column is a function of the person's number."""
    rows = [",".join([f"P{n}", *(str(value(n)) for value in columns.values())]) for n in range(40)] * 6
    path = owner.table("icu", "\n".join([",".join(["patient", *columns]), *rows]))
    return owner.run("dataset", "add", "icu", path, "--id-column", "patient", *options)


def allowed(owner):
    return datasets.load(owner.home)["icu"].allow


def test_only_what_enough_people_share_is_proposed(owner):
    text = add(
        owner,
        "--accept",
        sex=lambda n: "fmFM"[n % 4],
        dx=lambda n: "lung" if n else "wilson",
        age=lambda n: 20 + n if n else 999,
        crp=lambda n: -999 if n < 10 else n,
        bmi=lambda n: "" if n < 11 else n,  # one more than crp lacks
        days=lambda n: n or "none",
    )
    assert allowed(owner) == Declarations(
        categories={"sex": ["f", "m"]}, missing_values={"crp": [-999]}, skip_missing=("sex", "dx", "age", "crp")
    )
    assert "withheld categories.dx: fewer than 5 people have wilson (1)" in text
    assert "withheld missing_values.age" in text
    assert "withheld skip_missing of bmi, days" in text
    dataset = datasets.load(owner.home)["icu"]
    assert dataset.task.missing_values is None
    assert DataAccess.decode(dataset.access(Policy()).encode()).declarations == dataset.allow


def test_accepting_later_keeps_the_owners_entries_and_signs(owner):
    assert "propose icu --accept" in add(owner, "--rename", "sex=s", s=lambda n: "fm"[n % 2], ill=lambda n: n % 2)
    assert allowed(owner) == Declarations()
    assert "allow warning" in owner.run("dataset", "check")
    own = '[datasets.icu.allow]\ncategories.ill = [0, 1, 2]\n# Ward 7\n[datasets.other]\npath = "/other"\n'
    owner.home.datasets.write_text(owner.home.datasets.read_text() + own)
    key = owner.pin_key()
    owner.sign(owner.home.policy, key)
    owner.sign(owner.home.datasets, key)
    assert owner.json("dataset", "propose", "icu", "--accept", "--key", key)["accepted"]
    assert allowed(owner).categories == {"ill": [0, 1, 2], "sex": ["f", "m"]}
    assert "# Ward 7" in owner.home.datasets.read_text()
    assert "nothing new" in owner.run("dataset", "propose", "icu")
    assert owner.json("dataset", "remove", "icu", "--key", key)["remaining"] == ["other"]


@pytest.mark.parametrize("answer", ["y\n", "\n", ""])
def test_a_terminal_asks(owner, monkeypatch, answer):
    monkeypatch.setattr("sys.stdin", io.StringIO(answer))
    for stream in ("stdin", "stdout"):
        monkeypatch.setattr(f"sys.{stream}.isatty", lambda: True)
    assert "without an approval?" in add(owner, ill=lambda n: n % 2)
    assert bool(allowed(owner).categories) == (answer == "y\n")


def test_a_policy_that_allows_any_selection_gets_no_proposal(owner):
    owner.home.policy.write_text(PRESETS["open"])
    assert add(owner, ill=lambda n: n % 2) == "added the dataset icu; check it with fl site dataset check icu"


def test_unreadable_data_is_declared_without_a_proposal(owner):
    assert "withheld everything" in add(owner, "--accept", "--columns", "absent", ill=lambda n: n % 2)
    assert allowed(owner) == Declarations()


@pytest.mark.parametrize("person", ["folder", "patient"])
@pytest.mark.parametrize(("people", "classes"), [(5, ("ill", "well")), (4, ())])
def test_image_classes_count_people(owner, person, people, classes):
    root, rows = owner.directory / "scans", ["file,label,patient"]
    for label in ("ill", "well"):
        for n in range(10):
            file = root / label / f"{label}{n % people}" / f"{n}.png"
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_bytes(b"never decoded")
            rows.append(f"{file.relative_to(root)},{label},{file.parent.name}")
    if person == "patient":
        (root / "labels.csv").write_text("\n".join(rows))
    owner.run("dataset", "add", "icu", root, "--id-column", person, "--accept")
    assert allowed(owner).classes == classes


def test_the_fleet_file_validates_and_passes_on_declarations():
    allow = {"categories": {"dx": ["lung", "renal"]}}
    assert DatasetConfig(name="icu", volume="data", allow=allow).chart_entry()["allow"] == allow
    with pytest.raises(ConfigError, match=r"allow\.categories\.dx"):
        DatasetConfig(name="icu", volume="data", allow={"categories": {"dx": "lung"}})


def test_a_data_dir_gets_a_proposal_and_keeps_its_mapping_and_budget(owner):
    rows = "".join(f"{20 + n},{n % 2}\n" for n in range(40))
    path = owner.table("data", f"alter,ill\n{rows}")
    owner.configure(f'data_dir = "{path}"\n[task.rename]\nage = "alter"')
    before = datasets.resolve(owner.home, owner.home.site(), "")
    assert "fl site dataset propose default" in owner.run("dataset", "check")
    assert "fl site dataset propose default --accept" in owner.run("dataset", "propose", "default")
    assert not owner.home.datasets.exists()
    request = a_request(
        MASKED, {"name": "tabular", "target": "ill", "columns": ["age"], "classes": [0, 1]}, tables={"secagg": {}}
    )
    assert "now declares the dataset default" in owner.run("dataset", "propose", "default", "--accept")
    admitted = admit(owner.home, owner.home.site(), Policy(), request)
    assert not admitted.approval.is_approved
    assert (admitted.dataset.path, admitted.dataset.task, admitted.access.budget) == (path, before.task, "")
