"""Without an approval, no selection singles out a planted patient. Admission, workers and the engine are real.

A pair is a random run file, and the same file with one more selection. Exact totals depend on everyone, so the property
compares datasets. The patient has a twin in every common column. Exchanging their outcomes must change neither result,
and so not their difference. Replacing the patient's unique values must change no wait, error or number of rows. The
two runs must not differ by a few rows. The risks in ``docs/remaining-risks.md`` are not generated.
"""

import dataclasses
import functools
import json
import random
import shutil
import tempfile
from pathlib import Path

import pandas as pd
import pytest
from safetensors.numpy import load_file

from edge.owner.admission import admit
from fl import cli
from fl.errors import ConfigError, FLError, NotNowError
from fl.policy.loader import Policy
from fl.policy.row_selections import HOLDOUT, SELECTING
from fl.runfile import RunConfig, options
from fl.tasks import registry
from tests.support.approvals import a_home, a_request
from tests.support.policies import STRICT_UNMASKED
from tests.support.rounds.hospitals import answer
from tests.support.rounds.working import WorkingSites, serve

pytestmark = pytest.mark.guarantee

COLUMNS = ["id", "age", "dx", "sex", "chol", "lab", "seen", "crp", "days", "died"]
COMMON, TWIN, MIN_CELL = ["lung", "renal"], 30, 5
PATIENT = {"age": 97, "dx": "fabry", "crp": 187.25, "days": 413}
OTHER = {"age": 95, "dx": "pompe", "crp": 171.5, "days": 401}
ANALYSES = {
    "glm": {"family": "gaussian", "target": "crp", "columns": ["chol"]},
    "cox": {"time": "days", "event": "died", "columns": ["chol"]},
    "gbdt": {"target": "crp", "columns": ["chol"], "trees": 1, "depth": 2, "bins": 8, "min_leaf": 1},
    "kaplan_meier": {"time": "days", "event": "died", "step": 30, "until": 360},
    "table_one": {"columns": ["days", "chol"], "complete_cases": True},
}
POLICIES = {
    "strict": STRICT_UNMASKED,
    "any selection": 'version = 3\napprovals.enabled = false\ndata = { selections = "any", holdouts = "any" }\n'
    'secagg.unmasked = "allow"\n',
}
DESCRIBE = {"measure": {"question": "statistics"}}
RUNS = {name: {"task": {"name": name, **task}, "analysis": {"min_cell": 1}} for name, task in ANALYSES.items()} | {
    "description": DESCRIBE | {"task": {"name": "tabular", "target": "age", "columns": ["crp", "days", "chol"]}},
    "images": DESCRIBE | {"task": {"name": "images", "classes": ["a", "b"]}},
    "training": {
        "task": {
            "name": "tabular",
            "target": "crp",
            "columns": ["chol"],
            "hidden": [2],
            "missing": "mean",
            "target_std": 20,
        },
        "run": {"rounds": 1},
        "training": {"epochs": 1, "batch_size": 100},  # one batch, so that the order of rows has no effect
    },
}
TABLE_RUNS = [kind for kind in RUNS if kind != "images"]
READER_KEYS = ("dates", "censored", "year_cutoff", "decimal", "separator", "header", "totals_row", "encoding")
"""All tasks pass these to the same reader, so two kinds of run are drawn for each."""


def changes(rng, task, guess):
    """For each selecting key, return the changes that aim at a guess of the patient, and those that are allowed."""

    def using(column, **keys):
        if task["name"] == "kaplan_meier":
            return {"by": column, **keys}
        columns = list(dict.fromkeys([*task.get("columns", ()), column]))
        return {"columns": columns} | {key: task.get(key, {}) | value for key, value in keys.items()}

    age, dx, outcome = guess["age"], guess["dx"], task.get("target", "days")
    sexes, levels = rng.sample(["f", "m", "x"], 3), rng.sample([*COMMON, dx], 3)
    codes, by_sex = [guess.get(outcome, age), rng.randint(500, 900)], using("sex", categories={"sex": sexes})
    skip = {"missing_target": "skip"} if task["name"] == "tabular" else {}
    return {
        "missing_values": (
            [skip | {"missing_values": it} for it in (codes, {outcome: codes})],
            [{"missing_values": {"chol": [-999]}}],
        ),
        "value_map": ([using("dx", value_map={"dx": {"0": COMMON, str(rng.randint(1, 9)): [dx]}})], []),
        "categories": (
            [using("dx", categories={"dx": it}) for it in (levels, COMMON)],
            [by_sex, using("sex", categories={"sex": sexes[:2]})],
        ),
        "split_categories": ([by_sex | {"split_categories": [{"sex": [*sexes, dx]}]}], []),
        "classes": ([{"target": "dx", "classes": levels}], [{"target": "died", "classes": rng.sample([0, 1], 2)}]),
        "missing_target": ([{"missing_target": "skip", "target": "lab"}], [{"missing_target": "skip"}]),
        "columns": (
            [using("lab")] if task["name"] in ("glm", "cox", "table_one") else [],
            [using("died"), using("dx")],
        ),
        "dates": ([using("seen", dates={"seen": f"19{age}-01-01"})], []),
        "filter": ([{"filter": it} for it in (f"age != {age}", ["chol > 0", "!is.na(lab)"])], [{"filter": []}]),
        "formula": (
            [
                {"formula": f"crp ~ chol + I(age == {age})", "target": "", "columns": []},
                {"formula": f"Surv(days, died) ~ pmax(age, {age - 1})", "time": "", "event": "", "columns": []},
            ],
            [],
        ),
        "step": ([{"step": rng.choice([2, 5, 10])}], []),
        "until": ([{"until": 30 * rng.randint(13, 20)}], []),
        "times": ([{"times": [30 * rng.randint(1, 12)]}], []),
        "offset": ([{"offset": "age"}], []),
        "weights": ([{"weights": "age"}], []),
        "trials": ([{"family": "binomial", "target": "died", "trials": "age"}], []),
        "entry": ([{"entry": "age"}], []),
        "strata": ([{"strata": ["age"]}], []),
        "censored": ([{"censored": rng.choice(["limit", "half", "missing"])}], []),
        "year_cutoff": ([{"year_cutoff": 1900 + age}], []),
        "decimal": ([{"decimal": rng.choice(".,")}], []),
        "separator": ([{"separator": str(age)[1]}], [{"separator": rng.choice(",;|")}]),
        "encoding": ([{"encoding": "ascii"}], [{"encoding": "utf-8"}]),
        "header": ([{"header": rng.sample(COLUMNS, len(COLUMNS))}], []),
        "totals_row": ([{"totals_row": "skip"}], [{"totals_row": "keep"}]),
        "group": ([{"group": rng.choice(["dx", "age"])}], [{"group": "id"}]),
        "exclude": ([{"exclude": [f"*{dx}*"]}], []),
        "frames": ([{"frames": "middle"}], []),
        "label_file": ([{"label_file": f"{dx}.csv"}], []),
        "file_column": ([{"label_file": "t.csv", "file_column": "dx"}], []),
        HOLDOUT: (
            [{HOLDOUT: it} for it in ({"column": "age", "values": [age]}, {"fraction": rng.randint(21, 40) / 100})],
            [],
        ),
    }


def changed(run, candidates):
    """Yield the run file with each change that is valid for its task."""
    for change in candidates:
        new = run | (change if HOLDOUT in change else {"task": run["task"] | change})
        try:
            registry.create(new["task"]["name"], options(RunConfig.from_dict(new).task))
        except ConfigError:
            continue
        yield new


def pairs(kind, key):
    """Return a run file with up to two allowed selections, together with each change of ``key`` to it."""
    rng, first = random.Random(f"{kind} {len(key) % 2}"), RUNS[kind]  # keys share first files, which are cached
    for other in rng.sample(["missing_values", "categories", "missing_target", "group"], rng.randint(1, 2)):
        first = next(changed(first, changes(rng, first["task"], PATIENT)[other][1]), first)
    rng.seed(f"{kind} {key}")
    aimed, allowed = changes(rng, first["task"], PATIENT)[key]
    missed, _ = changes(rng, first["task"], OTHER)[key]
    return ((first, second) for second in changed(first, [*aimed, *missed[:1], *allowed]))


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
    table.loc[0, [*patient, "chol"]] = [*patient.values(), table.chol[TWIN]]
    if is_exchanged:
        table.loc[[0, TWIN], ["crp", "days"]] = table.loc[[TWIN, 0], ["crp", "days"]].to_numpy()
    (path / "data").mkdir()
    table.to_csv(path / "data" / "t.csv", index=False)
    home = a_home(path / "home", POLICIES[preset] + f"[analyses]\nallow = {list(ANALYSES)}\n")
    words = ["site", "dataset", "add", "default", str(path / "data"), "--id-column", "id", "--home", str(home.path)]
    assert cli.run([*words, "--columns", ",".join(COLUMNS[1:]), *["--accept"] * (preset == "strict")]) == 0
    with (home.path / "datasets.toml").open("a") as file:
        file.write("\n[datasets.default.task.value_map]\nchol = {}\n")  # a run may read the code as a value
        if preset == "strict":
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
        site = dataclasses.replace(
            worker.site, access=admitted.access, data_dir=admitted.mount, task=admitted.dataset.task
        )
        self.workers["berlin"] = dataclasses.replace(worker, site=site, home=home.path, policy=None)
        super().ask(sites, request, model, payloads)


@functools.cache
def observe(home, run_json):
    """Return the run's outcome, its result without rounding noise, and its model's parameters."""
    limits = {"min_online": 1, "attempts": 1, "wait_s": 0.01, "owner_wait_s": 0.01}
    config = RunConfig.from_dict(json.loads(run_json) | {"round": limits})
    shutil.rmtree(home.approvals, ignore_errors=True)  # a site stores only 100 studies
    site, run = AdmittingSite(config, home), Path(tempfile.mkdtemp(dir=home.path.parent)) / "run"
    try:
        serve(run, config, site)
    except NotNowError:
        return "waits", None, []
    except FLError as err:
        return err.message, None, []
    model = [
        x for path in sorted(run.rglob("*.safetensors")) for _, it in sorted(load_file(path).items()) for x in it.flat
    ]
    if not (config.measure or config.analysis):
        assert model
        return max(reply.num_examples for reply in site.seen), None, model
    if config.task["name"] in ("glm", "cox", "study"):
        model = []  # the bits of the coefficients, which the tables show
    found = json.loads(json.dumps(answer(run)), parse_float=lambda text: float(f"{float(text):.6g}"))
    keys = ("columns", "tables", "summary", "warnings", "parts")
    rows = min(part["rows"] for part in found.get("parts", [found]))
    return rows, {key: found.get(key) for key in keys}, model


@pytest.fixture(scope="module")
def sites(tmp_path_factory):
    variants = [(PATIENT, False), (PATIENT, True), (OTHER, False)]
    return {
        preset: [plant(tmp_path_factory.mktemp(preset), preset, who, is_exchanged=flag) for who, flag in variants]
        for preset in POLICIES
    }


def reveals(homes, pair):
    """Return the evidence if a result, the difference of the two, a refusal or a wait singles out the patient."""
    rows = []
    for run in pair:
        real, exchanged, replaced = (observe(home, json.dumps(run, sort_keys=True)) for home in homes)
        if real != (*exchanged[:2], pytest.approx(exchanged[2], abs=1e-6, nan_ok=True)) or real[0] != replaced[0]:
            return run, real, exchanged, replaced[0]
        rows.append(real[0])
    is_close = all(isinstance(it, int) for it in rows) and 0 < abs(rows[0] - rows[1]) < MIN_CELL
    return (pair, rows) if is_close else None


@pytest.mark.parametrize("key", [*SELECTING, HOLDOUT])
def test_no_key_reveals_the_patient_under_strict(sites, key):
    homes, outcomes = sites["strict"], []
    for kind in random.Random(key).sample(TABLE_RUNS, 2) if key in READER_KEYS else RUNS:
        for pair in pairs(kind, key):
            assert not (evidence := reveals(homes, pair)), str(evidence)
            first, second = (observe(homes[0], json.dumps(run, sort_keys=True))[0] for run in pair)
            assert isinstance(first, int) or kind == "images", first
            outcomes.append(second)
            if kind not in ("training", "gbdt") and isinstance(second, int):  # those two hold out a test set
                assert second in (90, 79)  # everyone, or those without the declared code
    assert "waits" in outcomes
    if key in ("missing_values", "categories", "classes", "missing_target", "columns", "group"):
        assert any(isinstance(it, int) for it in outcomes)


@pytest.mark.parametrize(
    ("shared", "own", "leaks_under_any_selection"),
    [
        ({"missing_values": {"crp": [PATIENT["crp"]]}}, {}, True),
        ({}, {"columns": ["chol", "lab"]}, True),
        ({"filter": "age != 97"}, {}, False),
        ({}, {"filter": "age != 97"}, False),
        ({}, {"formula": "crp ~ chol + I(age == 97)", "target": "", "columns": []}, False),
        ({}, {"treatment": "chol", "subgroups": ["age < 97"]}, False),
    ],
)
def test_a_study_does_not_hide_a_selection(sites, shared, own, leaks_under_any_selection):
    table, model = ({"id": kind, **RUNS[kind]["task"]} for kind in ("table_one", "glm"))
    first = RUNS["glm"] | {"task": {"name": "study", "analyses": [table, model]}}
    pair = first, first | {"task": {"name": "study", **shared, "analyses": [table, model | own]}}
    assert not reveals(sites["strict"], pair)
    assert [observe(sites["strict"][0], json.dumps(run, sort_keys=True))[0] for run in pair] == [90, "waits"]
    assert bool(reveals(sites["any selection"], pair)) == leaks_under_any_selection


@pytest.mark.parametrize("key", ["value_map", "categories", "missing_target", "columns"])
def test_the_same_search_finds_the_patient_under_any_selection(sites, key):
    assert any(reveals(sites["any selection"], pair) for kind in RUNS for pair in pairs(kind, key))


@pytest.mark.parametrize("kind", TABLE_RUNS)
def test_it_finds_the_patient_with_each_kind_of_run_under_any_selection(sites, kind):
    assert any(reveals(sites["any selection"], pair) for pair in pairs(kind, "missing_values"))
