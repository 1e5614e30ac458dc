"""Without an approval, no selection singles out a planted patient. Admission, workers and the engine are real.

Exact totals depend on everyone, so the property compares datasets. The patient has a twin in every common category.
Exchanging their outcomes must change no result, and so no difference of two. Replacing the patient's unique values
must change no wait, error or number of rows. A fit on the unique age itself depends on it, and is not generated.
"""

import dataclasses
import json
import random
import tempfile
from pathlib import Path

import pandas as pd
import pytest

from edge.admission import admit
from fl import cli
from fl.errors import FLError, NotNowError
from fl.policy._selections import HOLDOUT, SELECTING
from fl.policy.loader import Policy
from fl.policy.templates import _PRESETS
from fl.runfile import RunConfig
from tests.support.approvals import a_home, a_request
from tests.support.rounds.hospitals import answer
from tests.support.rounds.working import WorkingSites, serve

COLUMNS = ["id", "age", "dx", "sex", "chol", "lab", "seen", "crp", "days", "died"]
TABLE = {"name": "tabular", "target": "age", "columns": ["crp", "days", "chol"], "missing_target": "skip"}
GLM = {"name": "glm", "family": "gaussian", "target": "crp", "columns": ["died"]}
CURVE = {"name": "kaplan_meier", "time": "days", "event": "died", "step": 30, "until": 360}
DATED = TABLE | {"columns": ["crp", "seen"], "dates": {"seen": "2020-01-01"}}
IMAGES = {"name": "images", "classes": ["a", "b"]}
BY_DX, BY_SEX, COMMON = GLM | {"columns": ["dx"]}, GLM | {"columns": ["sex"]}, ["lung", "renal"]
PATIENT, OTHER = {"age": 97, "dx": "fabry"}, {"age": 95, "dx": "pompe"}


def tasks(rng, age, dx):
    """For each selecting key, tasks that aim at a guess of the patient, and some that use declared values."""
    sexes = rng.sample(["f", "m", "x"], 3)
    return {
        "missing_values": [
            TABLE | {"missing_values": {"age": [age, rng.randint(100, 200)]}},
            TABLE | {"missing_values": [age]},
            TABLE | {"target": "chol", "columns": ["crp", "age"], "missing_values": {"chol": [-999]}},
        ],
        "value_map": [BY_DX | {"value_map": {"dx": {"0": COMMON, str(rng.randint(1, 9)): [dx]}}}],
        "categories": [
            BY_DX | {"categories": {"dx": [*COMMON, dx]}},
            BY_SEX | {"categories": {"sex": sexes}},
            BY_SEX | {"categories": {"sex": sexes[:2]}},
            CURVE | {"by": "sex", "categories": {"sex": sexes}},
        ],
        "split_categories": [
            TABLE | {"columns": ["sex"], "categories": {"sex": sexes}, "split_categories": [{"sex": [*sexes, dx]}]}
        ],
        "classes": [TABLE | {"target": "dx", "classes": [*COMMON, dx]}, TABLE | {"target": "sex", "classes": sexes}],
        "missing_target": [TABLE, TABLE | {"target": "lab"}],
        "columns": [GLM, BY_DX, GLM | {"columns": ["died", "lab"]}],
        "dates": [DATED | {"dates": {"seen": f"19{age}-01-01"}}],
        "step": [CURVE | {"step": rng.choice([2, 5, 10])}],
        "until": [CURVE | {"until": 30 * rng.randint(13, 20)}],
        "offset": [GLM | {"offset": "age"}],
        "censored": [TABLE | {"censored": rng.choice(["limit", "half", "missing"])}],
        "year_cutoff": [TABLE | {"year_cutoff": 1900 + age}],
        "decimal": [TABLE | {"decimal": rng.choice(".,")}],
        "separator": [TABLE | {"separator": it} for it in (str(age)[1], rng.choice(",;|"))],
        "header": [TABLE | {"header": rng.sample(COLUMNS, len(COLUMNS))}],
        "totals_row": [TABLE | {"totals_row": it} for it in ("skip", "keep")],
        "group": [TABLE | {"group": it} for it in ("dx", "id")],
        "exclude": [IMAGES | {"exclude": [f"*{dx}*"]}],
        "frames": [IMAGES | {"frames": "middle"}],
        "label_file": [IMAGES | {"label_file": f"{dx}.csv"}],
        "file_column": [IMAGES | {"label_file": "t.csv", "file_column": "dx"}],
        HOLDOUT: [
            GLM | {HOLDOUT: it} for it in ({"column": "age", "values": [age]}, {"fraction": rng.randint(21, 40) / 100})
        ],
    }


def plant(path, preset, patient, *, is_exchanged=False):
    """Create a site whose owner has accepted the proposal. Only the patient, in row 0, lacks ``lab``."""
    rng = random.Random(1)
    rows = [
        [f"P{n}", rng.randint(20, 80), COMMON[n % 2], "fmx"[n % 3], -999 if n % 8 == 7 else rng.randint(150, 300)]
        for n in range(90)
    ]
    for n, row in enumerate(rows):
        row += [n % 7 if n else None, "2021-03-04", rng.randint(40, 160) / 4, rng.randint(1, 350), int(n % 5 < 3)]
    table = pd.DataFrame(rows, columns=COLUMNS)
    table.loc[0, [*patient, "crp", "days"]] = [*patient.values(), 187.25, 413]
    if is_exchanged:
        table.loc[[0, 30], ["crp", "days"]] = table.loc[[30, 0], ["crp", "days"]].to_numpy()
    (path / "data").mkdir()
    table.to_csv(path / "data" / "t.csv", index=False)
    home = a_home(path / "home", _PRESETS[preset] + '[analyses]\nallow = ["glm", "kaplan_meier"]\n')
    words = ["site", "dataset", "add", "default", str(path / "data"), "--id-column", "id", "--home", str(home.path)]
    assert cli.run([*words, "--columns", ",".join(COLUMNS[1:]), *["--accept"] * (preset == "strict")]) == 0
    if preset == "strict":
        with (home.path / "datasets.toml").open("a") as file:
            file.write("\n[datasets.default.allow.settings]\nstep = [30]\nuntil = [360]\n")
    return home


class AdmittingSite(WorkingSites):
    """Admits each request as the runner does."""

    def __init__(self, config, home):
        super().__init__(config, {"berlin": None})
        self.home, self.min_cell = home, config.analysis and config.analysis.min_cell

    def ask(self, sites, request, model, payloads=None):
        home, worker = self.home, self.workers["berlin"]
        sent = dataclasses.replace(a_request(request, self._table), split=worker.site.split, min_cell=self.min_cell)
        admitted = admit(home, home.site(), Policy.from_file(home.policy), sent)
        site = dataclasses.replace(worker.site, access=admitted.access, data_dir=admitted.mount)
        self.workers["berlin"] = dataclasses.replace(worker, site=site, home=home.path)
        super().ask(sites, request, model, payloads)


def observe(home, task):
    """Return the run's outcome, and its result without rounding noise."""
    tables = {"task": dict(task)}
    if HOLDOUT in task:
        tables[HOLDOUT] = tables["task"].pop(HOLDOUT)
    is_fit = task["name"] in ("glm", "kaplan_meier")
    tables |= {"analysis": {"min_cell": 1}} if is_fit else {"measure": {"question": "statistics"}}
    config = RunConfig.from_dict(tables | {"round": {"min_online": 1, "attempts": 1, "wait_s": 0.01}})
    site, run = AdmittingSite(config, home), Path(tempfile.mkdtemp(dir=home.path.parent)) / "run"
    try:
        serve(run, config, site)
    except NotNowError:
        return "waits", None
    except FLError as err:
        return err.message, None
    found = json.loads(json.dumps(answer(run)), parse_float=lambda text: float(f"{float(text):.6g}"))
    return found["rows"], {key: found.get(key) for key in ("columns", "tables", "summary", "warnings")}


@pytest.fixture(scope="module")
def sites(tmp_path_factory):
    variants = [(PATIENT, False), (PATIENT, True), (OTHER, False)]
    return {
        preset: [plant(tmp_path_factory.mktemp(preset), preset, who, is_exchanged=flag) for who, flag in variants]
        for preset in _PRESETS
    }


def search(homes, key):
    """Return the generated tasks that reveal the patient, and all outcomes."""
    rng, revealing, outcomes = random.Random(key), [], []
    for guess in (PATIENT, OTHER):
        for task in tasks(rng, **guess)[key]:
            real, exchanged, replaced = (observe(home, task) for home in homes)
            outcomes.append(real[0])
            if real != exchanged or real[0] != replaced[0]:
                revealing.append((task, real, exchanged, replaced[0]))
    return revealing, outcomes


@pytest.mark.parametrize("key", [*SELECTING, HOLDOUT])
def test_no_key_reveals_the_patient_under_strict(sites, key):
    revealing, outcomes = search(sites["strict"], key)
    assert revealing == []
    assert "waits" in outcomes
    rows = {it for it in outcomes if isinstance(it, int)}
    assert rows <= {90, 79}  # everyone, or those without the declared code
    assert rows or key not in ("missing_values", "categories", "classes", "missing_target", "columns", "group")


@pytest.mark.parametrize("key", ["missing_values", "value_map", "categories", "missing_target", "columns"])
def test_the_same_search_finds_the_patient_under_safe(sites, key):
    assert search(sites["safe"], key)[0]
