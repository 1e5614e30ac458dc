"""No record content leaves a site: a marker in every field and file name must not appear in the centre's files."""

import contextlib
import logging

import numpy as np
import pytest

from fl.report import write
from simulations import Scenario, simulate
from simulations.engine import sequential
from tests.support.marked_records import HEAD, MARKER, OWN_TASK, ROW

pytestmark = pytest.mark.guarantee

SITES = ("east", "north", "south", "west")

GOOD = ROW.format(born="1950-01-01", age=50, crp=1.5, ill=1) + ROW.format(born="1960-01-01", age=40, crp=2.5, ill=0)
TABLES = {
    "a comma too many": HEAD + GOOD + f"{MARKER}2,{MARKER}3,{MARKER}4,51,1.5,1\n" + GOOD,
    "no number": HEAD + GOOD + ROW.format(born=MARKER, age=f"{MARKER}4", crp=1, ill=1),
    "no class": HEAD + GOOD + ROW.format(born=MARKER, age=4, crp=1, ill=f"{MARKER}5"),
    "no such column": HEAD.replace("age", f"age{MARKER}") + GOOD,
    "not utf-8": (HEAD + GOOD).encode() + b"\xff\xfe\x00" + f"{MARKER}6".encode(),
    "no table": f"{MARKER}7",
}


def tabular(data, content):
    path = data / f"{MARKER}.csv"
    path.write_bytes(content if isinstance(content, bytes) else content.encode())


def two_tables(data, content):
    for name in ("a", "b"):
        (data / f"{name}{MARKER}.csv").write_text(HEAD + content)


def write_image(data, folder):
    (data / folder).mkdir()
    for number in range(1, 9):  # so that both the training set and the evaluation set have one
        (data / folder / f"{MARKER}-{number}.png").write_text(MARKER * number)


def dicom(data, folder):
    (data / folder).mkdir()
    (data / folder / f"{MARKER}.dcm").write_bytes(bytes(128) + b"DICM" + MARKER.encode())


def digits(data, _):
    np.savez(data / "digits.npz", images=np.zeros((3, 8, 8)), labels=np.array([MARKER] * 3))


def record(data, _):
    (data / f"{MARKER}.txt").write_text(MARKER)


TABULAR = {"name": "tabular", "target": "ill", "columns": ["age", "crp"], "classes": [0, 1]}
IMAGES = {"name": "images", "classes": ["ill", "well"], "size": 8}
CASES = {
    **{name: (TABULAR, tabular, content) for name, content in TABLES.items()},
    "two tables": (TABULAR, two_tables, GOOD),
    "an invalid image": (IMAGES, write_image, "ill"),
    "an image without a group": ({**IMAGES, "group": "[0-9]{9}"}, write_image, "ill"),
    "a DICOM file without an image": (IMAGES, dicom, "ill"),
    "a folder of no class": (IMAGES, write_image, MARKER),
    "digits that are none": ({"name": "digits", "network": "mlp"}, digits, None),
    **{f"own task: {how}": ({"name": "own:Own", "how": how}, record, None) for how in ("own", "public", "key", "odd")},
}


def centre_has(directory):
    """Return the names and contents of all files in a directory, and the report generated from them."""
    write(directory)
    return b"\n".join(
        str(path.relative_to(directory)).encode() + path.read_bytes() for path in directory.rglob("*") if path.is_file()
    )


@pytest.mark.parametrize("secagg", [pytest.param({}, id="in clear"), pytest.param({"secagg": {}}, id="secure")])
@pytest.mark.parametrize("case", CASES)
def test_an_invalid_record_stays_at_the_site(tmp_path, monkeypatch, caplog, case, secagg):
    # The simulator shows its user what a deployed site redacts. Without that, its sites reply as deployed ones do.
    monkeypatch.setattr(sequential, "unredacted", lambda site: contextlib.nullcontext([]))
    task, write_data, content = CASES[case]
    (tmp_path / "own.py").write_text(OWN_TASK)
    monkeypatch.syspath_prepend(str(tmp_path))
    for site in SITES:
        (tmp_path / "data" / site).mkdir(parents=True)
        write_data(tmp_path / "data" / site, content)
        if ":" not in task["name"]:  # identical directories would be refused
            (tmp_path / "data" / site / "site.toml").write_text(f"# {site}")
    scenario = Scenario.from_dict(
        {
            "task": task,
            "run": {"rounds": 1},
            "round": {"wait_s": 0.1},
            "population": {"data": str(tmp_path / "data")},
            **secagg,
        }
    )
    with caplog.at_level(logging.INFO), pytest.raises(Exception) as ended:
        simulate(scenario, tmp_path / "run")
    has = centre_has(tmp_path / "run")
    assert MARKER.encode() not in has
    assert MARKER not in str(ended.value)
    assert b"failed" in has
    assert MARKER in caplog.text or "digits.npz holds" in caplog.text  # the site's own log helps its owner
