"""Admission's decisions: for a new request, and again after the owner has edited a file."""

import dataclasses
import tomllib

import pytest
import tomli_w

from edge.owner.egress import site_pause
from edge.owner.permits import permit, store
from fl.config import to_dict
from fl.errors import NotNowError, RefusedError
from fl.policy import restrictions
from fl.policy.loader import Policy
from fl.policy.templates import PRESETS
from fl.privacy.section import PrivacySection
from fl.protocol.operations import ANALYSIS, CheckData, RunQuery, Train
from tests.support.approvals import a_home, a_request, an_app_request, task_bundle
from tests.support.permits import COLUMNS, GLM, TRAINING, decide, declare, permit_for
from tests.support.probe_apps import app_of

pytestmark = pytest.mark.guarantee

APPROVALS = "approvals.enabled = true\n"
ASK = 'secagg.unmasked = "ask"'
BASE = {"version": 3, "apps": {"allow": "any"}, "approvals": {"enabled": False}, "data": {"selections": "any"}}
BASE["secagg"] = {"unmasked": "allow"}
PRIVACY = {"run": "r", "terms": to_dict(PrivacySection(epsilon=4.0).terms(5))}


def sent(operation, **options):
    return operation.request(round=1, attempt=1, seed=1, cohort=3, **options)


REQUESTS = {
    "training": a_request(sent(Train()), TRAINING),
    "masked": a_request(sent(Train(), stage="mask"), TRAINING),
    "unmask": a_request(sent(Train(), stage="unmask"), TRAINING),
    "private": a_request(sent(Train(), stage="mask", privacy=PRIVACY), TRAINING),
    "check": a_request(sent(CheckData()), GLM),
    "fit": a_request(sent(RunQuery(query={"kind": ANALYSIS})), GLM),
    "filtered": a_request(sent(CheckData()), GLM | {"filter": "hiv == 1"}),
    "evaluation of a fit": a_request(sent(RunQuery(query={"kind": "evaluation"})), GLM),
    "code": a_request(sent(Train()), {"name": "mine:Task"}, bundle=task_bundle({"mine.py": b"rate = 1"})),
    "app": an_app_request(app_of("")),
    "other dataset": a_request(task=TRAINING, dataset="lung"),
}
NO_HIV = {"columns": ["age", "crp", "ill"]}
CARDIO = {"projects": ["cardio"]}


@pytest.fixture(autouse=True)
def no_settling(monkeypatch):
    monkeypatch.setattr(permit, "SETTLE_S", 0)


def site_with(tmp_path, policy, dataset):
    tables = {name: BASE.get(name, {}) | table for name, table in tomllib.loads(policy).items()}
    home = a_home(tmp_path / "site", tomli_w.dumps(BASE | tables))
    home.secagg.mkdir(exist_ok=True)
    (home.secagg / "authority.pub").touch()
    declare(home, **dataset)
    return home


@pytest.mark.parametrize(
    ("name", "policy", "dataset", "without_approvals", "undecided", "approved"),
    [
        ("training", "", {}, "runs", "runs", "runs"),
        ("training", "", NO_HIV, "runs", "waits", "runs"),  # without approvals, the task refuses the column
        ("training", "", CARDIO, "refused", "waits", "runs"),
        ("training", "apps.builtin = false", {}, "refused", "waits", "runs"),
        ("check", "", {}, "runs", "waits", "runs"),
        ("fit", "", {}, "runs", "waits", "runs"),
        ("fit", 'analyses.allow = ["glm"]', {}, "runs", "runs", "runs"),
        ("filtered", 'analyses.allow = ["glm"]', {}, "runs", "waits", "runs"),
        ("evaluation of a fit", "", {}, "runs", "runs", "runs"),
        ("code", "", {}, "runs", "runs", "runs"),
        ("code", "apps.allow = []", {}, "refused", "waits", "runs"),
        ("code", f'apps.allow = ["{REQUESTS["code"].app_digest}"]', {}, "runs", "runs", "runs"),
        ("app", "apps.allow = []", {}, "refused", "waits", "runs"),
        ("training", ASK, {}, "runs", "waits", "runs"),  # without approvals, the task refuses the result
        ("code", ASK, {}, "runs", "waits", "runs"),
        ("app", ASK, {}, "refused", "waits", "runs"),
        ("other dataset", "", {}, "refused", "refused", None),
    ],
)
def test_a_new_request(tmp_path, name, policy, dataset, without_approvals, undecided, approved):
    def decision():
        try:
            permit_for(home, REQUESTS[name])
        except RefusedError as err:
            return "waits" if isinstance(err, NotNowError) else "refused"
        return "runs"

    home = site_with(tmp_path, policy, dataset)
    assert decision() == without_approvals
    site_with(tmp_path, APPROVALS + policy, dataset)
    assert decision() == undecided
    if approved:
        for verdict, expected in {"approve": approved, "revoke": "refused", "reject": "refused"}.items():
            decide(home, verdict)
            assert decision() == expected
    site_pause.pause(home)
    assert decision() == "waits"


@pytest.mark.parametrize("approvals", ["", APPROVALS], ids=["policy", "approvals"])
@pytest.mark.parametrize(
    ("name", "policy", "dataset", "ends"),
    [
        *((name, "limits.mib_per_day = 1", {"description": "Ward 7"}, False) for name in list(REQUESTS)[:6]),
        ("training", 'hours.work = ["Mon 01:00-01:01"]\ndata.queries_per_day = 0', {}, False),
        ("training", "data.min_cell = 2\nanalyses.min_cell = 9\nsecagg.min_sites = 9", {}, False),
        ("training", "data.secagg_only = true", {"columns": COLUMNS[:-1]}, False),
        ("training", "data.min_rows = 196", {}, False),
        ("training", "data.min_rows = 197", {}, True),
        ("training", "data.min_people = 50", {}, True),
        ("training", "secagg.required = true", {}, True),
        ("training", "secagg.min_cohort = 4", {}, True),
        ("training", "privacy.epsilon = 8.0", {}, True),
        ("training", "", NO_HIV, True),
        ("training", "", CARDIO, True),
        ("training", "", {"folder": "others"}, True),
        ("training", "", {"id_column": "family"}, True),
        ("masked", "secagg.required = true\nsecagg.min_aggregate = 9", {}, False),
        ("masked", "secagg.min_sites = 9", {}, True),
        ("masked", "privacy.required = true", {}, True),
        ("unmask", "secagg.min_aggregate = 9", {}, True),
        ("private", "privacy.required = true\nprivacy.epsilon_per_run = 5.0", {}, False),
        ("private", "privacy.epsilon_per_run = 1.0", {}, True),
        ("private", "privacy.epsilon = 1.0", {}, True),
        ("check", "data.secagg_only = true", {}, True),
        ("fit", "", NO_HIV, False),
        ("fit", "data.secagg_only = true", {}, True),
        ("fit", "analyses.min_cell = 9", {}, True),
        ("code", "limits.mib_per_day = 1", {"columns": [*COLUMNS, "bmi"]}, False),
        ("code", "", NO_HIV, True),
        ("code", "apps.allow = []", {}, True),
        ("app", "data.min_rows = 500", {}, False),
        ("app", "secagg.required = true", {}, True),
        *((name, ASK, {}, True) for name in ("training", "check", "fit", "code", "app")),
    ],
)
def test_an_admitted_request_after_an_edit(tmp_path, approvals, name, policy, dataset, ends):
    common = f'{approvals}analyses.allow = ["glm"]\n'
    home = site_with(tmp_path, common, {})
    admitted = dataclasses.replace(permit_for(home, REQUESTS[name]), rows=196)
    store.write(home, tmp_path / "permit", admitted)
    site_with(tmp_path, common + policy, dataset)

    def files():
        return {path: path.stat().st_mtime_ns for path in home.path.rglob("*")}

    before = files()
    for copy in (admitted, store.read(home, tmp_path / "permit")):
        verdict = copy.check(home, home.site())
        assert (bool(verdict.refusal), verdict.obstacle) == (ends, ""), verdict
    assert files() == before


def test_every_limit_of_a_task_is_checked_again_or_compared():
    written = restrictions._WRITTEN_KEYS
    compared = {
        written.get(key, key)
        for name, limits in vars(restrictions).items()
        if name.startswith("_OF_")
        for key in limits
    }
    checked_again = {
        "data": {"columns", "id_column", "holdouts", "selections", "expressions", "intervals", "questions_per_day"},
        "analyses": {"allow", "min_time_step", "max_depth", "site_estimates"},
        "privacy": {"required", "allow_unprotected"},
        "secagg": {"unmasked", "min_cohort", "privacy_required"},
    }
    for table, keys in checked_again.items():
        fields = dataclasses.fields(getattr(Policy(), table))
        assert {field.name for field in fields if f"{table}.{field.name}" not in compared} == keys


RICH_POLICY = """version = 3
hours = { time_zone = "Europe/Oslo", work = ["Mon 01:00-05:00"] }
data = { queries_per_day = 3, holdouts = [{ folds = 5 }, { column = "day", since = 2024-01-01 }] }
vote.accuracy.at_least = 0.8
"""


@pytest.mark.parametrize("policy", [*PRESETS.values(), RICH_POLICY], ids=[*PRESETS, "rich"])
def test_a_stored_permit_equals_the_original(tmp_path, policy):
    home = a_home(tmp_path / "site", policy)
    declare(home, task={"rename": {"age": "Alter"}, "value_map": {"hiv": {"ja": 1, "nein": 0}}})
    admitted = permit_for(home, a_request(sent(Train(), stage="mask"), {"name": "digits"}, tables={"secagg": {}}))
    store.write(home, tmp_path / "permit", admitted)
    assert store.read(home, tmp_path / "permit") == admitted


def test_a_file_that_an_editor_is_replacing_ends_nothing(tmp_path, monkeypatch):
    home = site_with(tmp_path, "", {})
    admitted = permit_for(home, REQUESTS["training"])
    backup = home.datasets.rename(tmp_path / "backup")
    monkeypatch.setattr(permit.time, "sleep", lambda _: backup.rename(home.datasets))
    assert admitted.check(home, home.site()).is_allowed
    assert not backup.exists()
