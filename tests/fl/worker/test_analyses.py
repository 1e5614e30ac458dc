"""The owner's policy for analyses, through the real request pipeline."""

import dataclasses
import json
import logging

import numpy as np
import pandas as pd
import pytest

from edge.runner.executors import secagg_files
from fl.analyses import Analysis, Estimates, FitOptions, Reals, Scope, Step
from fl.analyses.kaplan_meier import KaplanMeier
from fl.analyses.query import AnalysisQuery
from fl.arrays import vector_of
from fl.config import to_dict
from fl.data.access import DataAccess
from fl.data.holdout import Holdout
from fl.errors import ConfigError, TooFewSitesError
from fl.policy import fits
from fl.policy.analyses import DISCLOSES
from fl.policy.owner_policy import OPEN, OwnerPolicy
from fl.policy.request import GENERAL_QUERIES
from fl.privacy.section import PrivacySection
from fl.protocol.operations import CheckData, RunQuery
from fl.queries import Evaluation, Statistics
from fl.queries.base import QUERIES
from fl.secagg.ledger import Ledger
from fl.secagg.storage import load_ledger
from fl.secagg.vectors import vector_digest
from fl.tasks import registry
from fl.tasks.base import Site
from fl.tasks.interface.training import TrainingConfig
from fl.worker.secagg import SecureSite
from fl.worker.worker import Worker
from tests.support.analyses import fit
from tests.support.policies import closed, opened
from tests.support.rounds.hospitals import answer
from tests.support.rounds.working import measuring, serve

pytestmark = pytest.mark.guarantee

ALL_ROWS = Holdout(fraction=0).as_split()
CUSTOM = '[analyses]\nallow = ["custom"]\n'
PRIVACY = {"run": "run", "terms": to_dict(PrivacySection(epsilon=1.0, mode="local").query_terms(1))}


@dataclasses.dataclass(frozen=True, kw_only=True)
class Powers(Analysis):
    """The sums of some powers of the column ``age``."""

    columns: tuple[str, ...] = ("crp",)
    sums: int = 3
    terms: int = 0
    depth: int = 0

    def source(self):
        return self.table("age")

    def scope(self):
        return Scope(terms=self.terms, depth=self.depth)

    def fields(self, step):
        return {"sum": Reals(1)}

    def answer(self, step, rows):
        if step.name == "failing":
            raise ValueError(f"cannot use {rows['age'][0]}")
        return {"sum": [((rows["age"] / 100) ** step.arguments["power"]).sum()]}

    def workflow(self, options):
        rows = []
        for power in range(self.sums):
            rows.append({"sum": (yield Step("power", {"power": power}))["sum"][0]})
        return Estimates(title="Powers", tables={"sums": rows})


@dataclasses.dataclass(frozen=True, kw_only=True)
class Impostor(Powers):
    kind = "glm"


@dataclasses.dataclass(frozen=True, kw_only=True)
class Derived(KaplanMeier):
    pass


POWERS = Powers()
CURVE = {"time": "age", "event": "ill", "step": 10, "until": 100}
BUILT_IN = {
    "glm": {"family": "gaussian", "target": "age", "columns": ["crp"], "group": ""},
    "cox": {"time": "age", "event": "ill", "columns": ["crp"], "group": ""},
    "kaplan_meier": CURVE | {"group": ""},
    "gbdt": {"target": "ill", "classes": ["no", "yes"], "columns": ["age", "crp"]},
}


def write(directory, rows=60, **columns):
    """Write a table with two rows for each patient; ``columns`` replaces the first values of some columns."""
    rng = np.random.default_rng(1)
    table = {
        "patient": [f"P{row // 2}" for row in range(rows)],
        "ward": ["a"] * rows,
        "age": rng.uniform(20, 90, rows).round(2).tolist(),
        "crp": rng.normal(20, 5, rows).round(2).tolist(),
        "ill": ["no", "yes"] * (rows // 2),
    }
    for name, values in columns.items():
        table[name][: len(values)] = values
    directory.mkdir(parents=True, exist_ok=True)
    pd.DataFrame(table).to_csv(directory / "t.csv", index=False)
    return directory


class Hospital:
    """A site with the default policy and the keys of ``policy``, at which any selection is allowed."""

    def __init__(self, directory, policy=CUSTOM, access=None, **table):
        self.directory, self.data, self.access = directory, write(directory / "data", **table), access or DataAccess()
        if policy is not None:
            (directory / "policy.toml").write_text(closed(policy))

    def ask(self, operation, task=POWERS, *, split=ALL_ROWS, privacy=None, arrays=None):
        site = Site("a", self.data, access=self.access, split=split)
        worker = Worker(task, TrainingConfig(), site, SecureSite(self.directory, {}))
        return worker.answer(operation.request(round=0, attempt=1, seed=1, privacy=privacy), arrays)

    def sum(self, task=POWERS, power=1, *, fit="one", number=1, step=None, **options):
        step = step or Step("power", {"power": power})
        query = AnalysisQuery.of(task, step, fit=fit, number=number)
        return self.ask(RunQuery(query=query.to_options()), task, arrays=step.arrays, **options)

    def refusal(self, task=POWERS, step=None):
        """Return the refusal of a sum, after checking that the data check predicts it."""
        reply, check = self.sum(task, step=step), self.ask(CheckData(), task)
        assert (reply.arrays is None) == bool(reply.release.refusal) == bool(check.report["refused"]), reply.failure
        assert reply.release.refusal == check.release.refusal
        return reply.release.refusal


def first_step(task):
    return next(task.workflow(FitOptions()))


@pytest.mark.parametrize("kind", ["gbdt", "glm", "cox", "kaplan_meier"])
@pytest.mark.parametrize(
    ("policy", "allowed"),
    [
        ("", ""),
        (opened(), "glm cox kaplan_meier gbdt"),
        ('[analyses]\nallow = ["cox", "gbdt", "custom"]\n', "cox gbdt"),
    ],
    ids=range(3),
)
def test_only_the_allowed_kinds_are_answered(tmp_path, policy, allowed, kind):
    site, task = Hospital(tmp_path, policy), registry.create(kind, BUILT_IN[kind])
    refusal = site.refusal(task, first_step(task))
    assert bool(refusal) == (kind not in allowed.split())
    if refusal:  # the line that it suggests works
        line = refusal.partition("can set ")[2].partition(" under")[0]
        (tmp_path / "policy.toml").write_text(closed(f"[analyses]\n{line}\n"))
    release = site.sum(task, step=first_step(task)).release
    assert (release.request, release.protection, release.rows) == (f"analysis {kind}", "plain", 60)


def test_every_kind_is_described_and_every_general_query_exists():
    assert set(DISCLOSES) == {*registry.ANALYSES, "custom"} - {"study"} == set(OPEN.analyses.allow)
    general = {kind for (kind, _), cls in QUERIES.items() if cls.__module__.startswith("fl.queries.")}
    assert general - {"noised"} == set(GENERAL_QUERIES)


def test_a_custom_class_does_not_get_the_permission_of_a_built_in_one(tmp_path):
    site = Hospital(tmp_path, '[analyses]\nallow = ["glm", "kaplan_meier"]\n')
    assert "does not list custom" in site.refusal(Impostor())
    assert "does not list custom" in site.refusal(Derived(**CURVE), Step("counts"))
    assert "does not list kaplan_meier" in Hospital(tmp_path, CUSTOM).refusal(Derived(**CURVE), Step("counts"))


def test_an_approval_covers_only_its_kind(tmp_path):
    site = Hospital(tmp_path, "", DataAccess(approved_analysis="kaplan_meier"))
    assert not site.refusal(KaplanMeier(**CURVE), Step("counts"))
    assert "does not list custom" in site.refusal()


@pytest.mark.parametrize(
    ("policy", "inside", "outside", "key"),
    [
        (CUSTOM + "max_depth = 4", {"depth": 4}, {"depth": 5}, "analyses.max_depth = 4"),
        (CUSTOM + "max_terms_per_row = 0.1", {"terms": 4}, {"terms": 5}, "analyses.max_terms_per_row = 0.1"),
        (CUSTOM, {"terms": 13}, {"terms": 14}, "analyses.max_terms_per_row = 0.33"),
        (CUSTOM + "[data]\nmin_rows = 41", {"columns": ("ill",), "yes_no": ("ill",)}, {}, "data.min_rows = 41"),
        (
            CUSTOM + "[data]\nmin_cell = 41",
            {"columns": ("ward",), "categories": {"ward": ["a"]}},
            {},
            "data.min_cell = 41",
        ),
    ],
    ids=range(5),
)
def test_limits_apply_to_the_complete_cases(tmp_path, policy, inside, outside, key):
    site = Hospital(tmp_path, policy, crp=[None] * 20)
    assert not site.refusal(Powers(**inside))
    assert key in site.refusal(Powers(**outside))


@pytest.mark.parametrize(("groups", "task"), [("any", Powers(group="patient")), ("declared", POWERS)])
def test_people_are_counted_among_the_complete_cases(tmp_path, groups, task):
    def refusal(minimum):
        policy = f"{CUSTOM}[data]\nmin_people = {minimum}\ngroups = '{groups}'"
        access = DataAccess(id_column="patient") if groups == "declared" else None
        return Hospital(tmp_path, policy, access, crp=[None] * 20).refusal(task)

    assert not refusal(20)
    assert "data.min_people = 21" in refusal(21)


def test_a_site_without_complete_cases_says_so_unless_its_policy_has_a_minimum(tmp_path):
    assert "no row without a missing value" in Hospital(tmp_path, opened(), crp=[None] * 60).refusal(POWERS)
    policy = f"{CUSTOM}[data]\nmin_rows = 10"
    assert "data.min_rows = 10" in Hospital(tmp_path, policy, crp=[None] * 60).refusal(POWERS)


def test_the_local_minimum_cell_counts_people_and_refuses(tmp_path):
    task, policy = Powers(columns=("ward",), categories={"ward": ["a", "b", "c"]}), opened("analyses.min_cell = 3")
    assert not Hospital(tmp_path, policy, ward=["b"] * 4).refusal(task)
    assert not Hospital(tmp_path, opened(), ward=["b"]).refusal(task)
    for site, refused in [
        (Hospital(tmp_path / "two", policy, ward=["b"] * 2), task),
        (Hospital(tmp_path / "people", policy, DataAccess(id_column="patient"), ward=["b"] * 4), task),
        (Hospital(tmp_path / "binary", policy, ward=[1] + [0] * 59), Powers(columns=("ward",))),
    ]:
        assert "column ward is rarer than the site's policy allows (analyses.min_cell = 3)" in site.refusal(refused)


@pytest.mark.parametrize(
    ("table", "reason"),
    [
        ('allow = ["glm"]', "does not list kaplan_meier"),
        ('allow = ["kaplan_meier"]\nmin_time_step = 30', "analyses.min_time_step = 30"),
        ('allow = ["kaplan_meier"]\nmin_time_step = 10', ""),
    ],
)
def test_a_private_curve_has_the_same_limits_and_a_refusal_costs_nothing(tmp_path, table, reason):
    site, task = Hospital(tmp_path, f"[analyses]\n{table}"), KaplanMeier(**CURVE)
    reply = site.ask(RunQuery(query=task.private_query().to_options()), task, privacy=PRIVACY)
    assert (bool(reply.failure), (tmp_path / "privacy.jsonl").exists()) == (bool(reason), not reason)
    assert reason in reply.release.refusal
    assert "".join(site.ask(CheckData(), task, privacy=PRIVACY).report["refused"]) == reply.release.refusal
    assert reason in site.refusal(task, Step("counts"))


def test_a_private_data_check_does_not_depend_on_an_invalid_row(tmp_path):
    site = Hospital(tmp_path, opened("analyses.min_cell = 100"), age=[-1.0])
    assert not site.ask(CheckData(), KaplanMeier(**CURVE), privacy=PRIVACY).report["refused"]


def test_only_the_split_with_all_rows_needs_no_entry_in_holdouts(tmp_path):
    site = Hospital(tmp_path, CUSTOM + "[data]\nholdouts = []")
    assert site.sum().release.rows == 60
    assert "in data.holdouts" in site.sum(fit="two", split=Holdout(fraction=0.01).as_split()).release.refusal


def test_statistics_need_no_permission_and_are_suppressed(tmp_path):
    site, task = Hospital(tmp_path, "", ward=["b"] * 2), Powers(columns=("ward",), categories={"ward": ["a", "b"]})
    assert not site.ask(CheckData(), task).report["unreadable"]
    query = Statistics(columns=task.survey(Site("a", site.data)).columns)
    reply = site.ask(RunQuery(query=query.to_options()), task)
    assert query.read(reply.arrays[query.kind].astype(np.int64))["columns"][0]["values"] == {"a": 60, "b": 0}


def test_an_evaluation_needs_no_permission_but_enough_people_among_its_complete_cases(tmp_path):
    task = registry.create("glm", BUILT_IN["glm"])
    model = fit(task, [task.read(Site("a", write(tmp_path / "other"), access=DataAccess(id_column="patient")))])[
        0
    ].model
    query = Evaluation(model=vector_digest(vector_of(model)).hex(), metrics=("loss",))

    def refusal(minimum):
        policy = f"[data]\nholdouts = 'any'\nmin_people = {minimum}"
        site = Hospital(tmp_path, policy, DataAccess(id_column="patient"), crp=[None] * 20)
        reply = site.ask(RunQuery(query=query.to_options()), task, split=Holdout(fraction=1).as_split(), arrays=model)
        return reply.failure and reply.failure.reason

    assert not refusal(20)
    assert "data.min_people = 21" in refusal(21)


def test_a_fit_and_its_data_check_are_one_query(tmp_path):
    assert Hospital(tmp_path, "[data]\nqueries_per_day = 1").ask(CheckData()).report["refused"]
    site = Hospital(tmp_path, CUSTOM + "[data]\nqueries_per_day = 1")
    assert not site.ask(CheckData()).failure
    assert not any(site.sum(power=power).failure for power in range(4))
    assert "data.queries_per_day = 1" in site.sum(fit="two").release.refusal
    write(site.data, age=[33.0])
    assert "data.queries_per_day = 1" in site.sum().release.refusal


def test_the_specification_is_fixed_at_the_first_sum(tmp_path):
    site = Hospital(tmp_path, access=DataAccess(id_column="patient"))
    assert not site.sum().failure
    other_dataset = Hospital(tmp_path, access=DataAccess(dataset="other", id_column="patient"))
    for reply in (site.sum(Powers(sums=4)), site.sum(split="hash"), other_dataset.sum()):
        assert "differ from those of the fit's first sum" in reply.release.refusal
    assert not site.sum(Powers(sums=4), fit="two").failure


def test_the_site_counts_distinct_steps_whatever_their_numbers(tmp_path):
    site = Hospital(tmp_path, CUSTOM + "max_sums = 2")
    assert not any(site.sum(power=power, number=number).failure for power, number in [(1, 1), (2, 1), (1, 9), (2, 2)])
    assert "analyses.max_sums = 2" in site.sum(power=3).release.refusal
    with_tensors = Step("power", {"power": 1}, {"w": np.ones(1, np.float32)})
    assert "analyses.max_sums = 2" in site.sum(step=with_tensors).release.refusal


def test_too_many_trees_are_refused_before_the_first_sum(tmp_path):
    site = Hospital(tmp_path, '[analyses]\nallow = ["gbdt"]')
    task = registry.create("gbdt", BUILT_IN["gbdt"] | {"trees": 1000})
    assert "analyses.max_sums = 1000" in site.refusal(task, first_step(task))


def test_a_fit_that_the_ledger_has_dropped_counts_again(tmp_path, monkeypatch):
    monkeypatch.setattr(fits, "MAX_FITS", 2)
    monkeypatch.setattr(fits, "MAX_STEPS", 3)
    site = Hospital(tmp_path, CUSTOM + "[data]\nqueries_per_day = 3")
    assert not any(site.sum(fit=name).failure for name in "abc")
    assert len(load_ledger(tmp_path / "ledger.json").fits) == 2
    assert "data.queries_per_day" in site.sum(fit="a").release.refusal
    assert not any(site.sum(fit="c", power=power).failure for power in range(4))
    assert [len(entry.steps) for entry in load_ledger(tmp_path / "ledger.json").fits.values()] == [4]


def test_the_count_outlasts_a_task_pod(tmp_path):
    (home := tmp_path / "secagg").mkdir()
    (home / "policy.toml").write_text(closed(CUSTOM + "max_sums = 1"))

    def in_new_pod(power):
        pod = Hospital(tmp_path / f"pod-{power}", None)
        secagg_files.pack(home, tmp_path / "input")
        before = secagg_files.unpack(tmp_path / "input", pod.directory)
        write(pod.data)
        reply = pod.sum(power=power)
        if secagg_files.changed(pod.directory, before, tmp_path / "output"):
            secagg_files.keep(tmp_path / "output", home)
        return reply

    assert not in_new_pod(1).failure
    assert "analyses.max_sums = 1" in in_new_pod(2).release.refusal


def test_a_ledger_of_an_earlier_release_is_read():
    document = {"format": "fl-secagg-ledger/v1", "roster_version": 3, "roster_digest": "", "runs": {}}
    assert Ledger.decode(json.dumps(document).encode()) == Ledger(roster_version=3)


@pytest.mark.parametrize(
    ("line", "message"),
    [('allow = ["kaplan"]', "did you mean kaplan_meier"), ("max_sums = 0", "analyses.max_sums is 0")],
)
def test_an_invalid_table_is_refused(tmp_path, line, message):
    (tmp_path / "policy.toml").write_text(f"[analyses]\n{line}")
    with pytest.raises(ConfigError) as raised:
        OwnerPolicy.read(tmp_path)
    assert message in f"{raised.value.message} {raised.value.hint}"


WARDS = {"columns": ["ward"], "categories": {"ward": ["a", "b"]}}
CANARIES = [
    ("glm", {}, {"crp": ["CANARY"]}),
    ("glm", WARDS, {"ward": ["CANARY"]}),
    ("glm", {"family": "poisson"}, {"age": [-4711.25]}),
    ("glm", {"family": "poisson", "target": "crp", "columns": ["age"]}, {"crp": [4711.25]}),
    ("cox", {}, {"age": [-4711.25]}),
    ("cox", {}, {"ill": ["CANARY"]}),
    ("kaplan_meier", {}, {"age": [-4711.25]}),
    ("kaplan_meier", {"by": "ward", "categories": WARDS["categories"]}, {"ward": ["CANARY"]}),
    ("gbdt", {}, {"ill": ["CANARY"]}),
    ("gbdt", {}, {"age": ["CANARY"]}),
    (f"{__name__}:Powers", {}, {"age": [4711.25]}),
]


@pytest.mark.parametrize(("name", "options", "columns"), CANARIES)
def test_no_error_contains_a_value_of_a_record(tmp_path, caplog, name, options, columns):
    site = Hospital(tmp_path, opened(), **columns)
    task = registry.create(name, BUILT_IN.get(name, {}) | options)
    with caplog.at_level(logging.ERROR):
        reply = site.sum(task, step=first_step(task) if name in BUILT_IN else Step("failing"))
    assert reply.failure.code == "task_failed"
    assert name in BUILT_IN or "4711.25" in caplog.text  # the owner sees it
    for sent in (repr(reply), repr(site.ask(CheckData(with_counts=True), task))):
        assert "canary" not in sent.lower()
        assert "4711." not in sent


@pytest.mark.parametrize("secure", [False, True])
def test_a_run_is_one_query_with_limited_sums_and_one_entry_in_the_ledger(tmp_path, secure):
    directories = {name: write(tmp_path / name) for name in ("a", "b", "c")}

    def run(name, sums):
        tables = {"task": {"name": f"{__name__}:Powers", "sums": sums}, "analysis": {}, "run": {"name": name}}
        config, sites, credentials = measuring(tmp_path / name, tables, directories, secure=secure)
        for site, worker in sites.workers.items():
            home = worker.secure.directory if secure else tmp_path / name / site
            sites.set_policy(site, home, closed(CUSTOM + "max_sums = 4\n[data]\nqueries_per_day = 1"))
        serve(tmp_path / name / "run", config, sites, credentials)
        return answer(tmp_path / name / "run"), load_ledger(home / "ledger.json")

    result, ledger = run("allowed", 4)
    assert (result["sums"], result["tables"]["sums"][0]) == (4, {"sum": 180})
    assert (len(ledger.runs), len(ledger.fits)) == (int(secure), 1)
    with pytest.raises(TooFewSitesError, match=r"analyses.max_sums = 4"):
        run("refused", 5)


def test_the_local_minimum_cell_covers_the_groups_of_a_formula(tmp_path):
    task = registry.create("glm", {"family": "gaussian", "formula": "age ~ I(crp > 9000)", "group": ""})
    policy, access = "[analyses]\nallow = ['glm']\nmin_cell = 3", DataAccess(approved_selections=True)
    assert "I(crp > 9000) is rarer" in Hospital(tmp_path, policy, access, crp=[9500]).refusal(task, first_step(task))
