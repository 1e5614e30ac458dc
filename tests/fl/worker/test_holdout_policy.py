"""``[holdout]`` between a centre and real workers: the owner's policy, privacy, and later evaluations."""

import dataclasses

import numpy as np
import pytest
import torch
from torch.utils.data import TensorDataset

from fl.aggregation import data_checks
from fl.data.access import DataAccess
from fl.data.holdout import Holdout
from fl.errors import RunError
from fl.journal.checkpoint import model_path
from fl.privacy.section import PrivacySection
from fl.protocol.operations import CheckData, Evaluate, Train
from fl.tasks.base import Site
from fl.tasks.builtin.digits import Digits
from fl.tasks.builtin.tabular import Tabular
from fl.worker.privacy import records_for_round
from tests.support.policy_site import TASK, V3, PolicySite, privacy, write_table
from tests.support.rounds.hospitals import answer
from tests.support.rounds.working import measuring, serve

pytestmark = pytest.mark.guarantee

WARD = {"column": "ward", "values": ("a",)}
LISTED = V3 + '[data]\nholdouts = [{ column = "ward", values = ["a"], folds = 3 }, { fraction = 0.5 }]\n'


def split(**holdout):
    return Holdout(**holdout).as_split()


@pytest.mark.parametrize(
    ("policy", "holdout", "is_allowed"),
    [
        ("", WARD, True),
        (V3, {}, True),
        (V3, WARD, False),
        (V3, {"file": "older.xlsx"}, False),
        (V3, {"fraction": 0.201}, False),
        ("[data]\nmin_rows = 10\n", {"folds": 2}, False),
        (V3 + '[data]\nholdouts = "any"\n', {"folds": 2}, True),
        ("[data]\nholdouts = []\n", {"folds": 2}, False),
        (LISTED, WARD, True),
        (LISTED, WARD | {"folds": 3, "fold": 2}, True),
        (LISTED, WARD | {"folds": 4}, False),
        (LISTED, {"column": "ward", "values": ("a", "b")}, False),
        (LISTED, {"fraction": 0.5}, True),
        (LISTED, {"fraction": 0.5, "folds": 3}, False),
    ],
)
def test_the_owner_lists_the_permitted_holdouts(tmp_path, policy, holdout, is_allowed):
    for operation in (Train(), Evaluate(), CheckData(with_counts=True)):
        reply = PolicySite(tmp_path, policy).ask(operation, split=split(**holdout))
        assert (reply.failure is None) == is_allowed
        assert is_allowed or (reply.failure.code == "refused" and "in data.holdouts" in reply.failure.reason)


def test_the_column_must_be_allowed_and_is_entered_in_the_egress_log(tmp_path):
    site, columns = PolicySite(tmp_path, V3 + '[data]\nholdouts = "any"\n'), ("age", "crp", "ill")
    assert site.ask(Evaluate(), split=split(**WARD)).release.columns == (*columns, "ward")
    reply = site.ask(Evaluate(), split=split(**WARD), access=DataAccess(columns=columns))
    assert (reply.failure.code, "has not allowed the column ward" in reply.failure.reason) == ("refused", True)
    reply = site.ask(Evaluate(), split=split(column="patient", values=("P1",)), access=DataAccess(id_column="patient"))
    assert "is the site's id_column" in reply.failure.reason


def test_a_small_test_set_is_withheld(tmp_path):
    site = PolicySite(tmp_path, V3 + '[data]\nholdouts = "any"\n')
    reply = site.ask(Evaluate(), split=split(column="patient", values=("P1",)))
    assert (reply.failure, reply.num_examples, reply.metrics) == (None, 0, {})


def test_differential_privacy_allows_only_holdouts_by_hash_and_only_within_a_budget(tmp_path):
    unbounded = PolicySite(tmp_path / "unbounded", V3).ask(Train(), private=privacy(), split=split(folds=2))
    assert "in data.holdouts" in unbounded.failure.reason
    site = PolicySite(tmp_path, V3 + "[privacy]\nepsilon = 5.0\n")
    assert (
        "does not support differential privacy"
        in site.ask(Train(), private=privacy(), split=split(**WARD)).failure.reason
    )
    assert site.ask(Train(), private=privacy(), split=split(fraction=0)).num_examples == 300
    assert 120 < site.ask(Train(), private=privacy("other"), split=split(folds=2)).num_examples < 180


@pytest.mark.parametrize(("policy", "is_private"), [("", True), ("[privacy]\nrequired = true\n", False)])
def test_noise_rules_out_a_marked_test_set_whether_the_run_or_the_owner_asks_for_it(tmp_path, policy, is_private):
    site = PolicySite(tmp_path, V3 + policy + '[data]\nholdouts = "any"\n')
    operation, private = (Train(), privacy()) if is_private else (CheckData(), None)
    # The reader checks this too. Only the policy's check comes before the refusal of the column.
    reply = site.ask(operation, private=private, split=split(**WARD), access=DataAccess(columns=("age", "crp", "ill")))
    assert (reply.failure.code, "holdout.column" in reply.failure.reason) == ("task_failed", True)


def test_the_privacy_ledger_notices_another_fold_of_the_same_size():
    terms = PrivacySection(epsilon=1, mode="local", spare_rounds=0, rounds_each=1).terms(2)
    sites = [Site("a", secret=1, split=split(folds=2, fold=fold), examples=np.arange(20)) for fold in (0, 1)]
    assert len({records_for_round(Digits(), site, terms, 1)[2] for site in sites}) == 2


@pytest.mark.parametrize("unknown", ["rotate", "hash []", 'hash {"every": 5}', 'position {"folds": 2}'])
def test_a_site_refuses_a_split_that_it_does_not_know(tmp_path, unknown):
    reply = PolicySite(tmp_path).ask(Train(), split=unknown)
    assert (reply.failure.code, reply.arrays) == ("task_failed", None)


def prepare(directory, *, secure=False, **tables):
    data = {name: write_table(directory.parent / "data" / name, 90, seed=seed) for seed, name in enumerate("abc")}
    return measuring(directory, {"task": TASK, "run": {"rounds": 1}} | tables, data, secure=secure)


def run(directory, **tables):
    return serve(directory / "run", *prepare(directory, **tables))


@pytest.mark.parametrize("secure", [False, True])
def test_warm_starts_and_evaluations_use_the_holdout_of_the_model(tmp_path, secure):
    first = run(tmp_path / "first", holdout=WARD, secure=secure)
    model = str(model_path(tmp_path / "first/run", 1))
    in_ward = sum((tmp_path / "data" / name / "t.csv").read_text().count(",a,") for name in "abc")
    child = run(tmp_path / "child", run={"rounds": 1, "initial_model": model})
    assert (child.split, child.warnings, child.data_warnings) == (first.split, [], {})
    assert child.round(1).evaluated["sites"].num_examples == in_ward
    measure = {"question": "evaluation", "models": [model]}
    run(tmp_path / "later", measure=measure, secure=secure)
    assert (answer(tmp_path / "later/run")["rows"], answer(tmp_path / "later/run").get("warnings")) == (in_ward, None)
    run(tmp_path / "other", measure=measure, holdout={"fraction": 1})
    assert answer(tmp_path / "other/run")["rows"] == 270
    assert data_checks.OVERLAP in answer(tmp_path / "other/run")["warnings"][0]
    table = tmp_path / "data/a/t.csv"
    config, sites, _ = prepare(tmp_path / "edited", measure=measure)
    table.write_text(table.read_text().replace(",b,", ",a,", 1))
    serve(tmp_path / "edited/run", config, sites)
    assert "a: the data has changed since training, and [holdout]" in answer(tmp_path / "edited/run")["warnings"][0]


@pytest.mark.parametrize(
    ("trained", "used", "may_overlap"),
    [
        ({}, {"fraction": 0.2}, False),
        ({"fraction": 0.3}, {}, False),
        ({}, {"fraction": 0.3}, True),
        ({"fraction": 0}, {}, True),
        (WARD, {"fraction": 0}, False),
        (WARD | {"folds": 3}, WARD, False),
        (WARD, WARD | {"folds": 3}, True),
        ({"folds": 3}, {"folds": 3, "fold": 1}, True),
        (WARD, {}, True),
    ],
)
def test_the_centre_knows_which_holdouts_can_contain_training_examples(trained, used, may_overlap):
    assert data_checks.may_overlap(split(**trained), split(**used)) == may_overlap


@pytest.mark.parametrize("secure", [False, True])
def test_a_run_without_a_test_set_trains_on_every_example(tmp_path, secure):
    state = run(tmp_path / "all", holdout={"fraction": 0}, secure=secure, evaluation={"metrics": ["auroc"]})
    assert (state.status, state.round(1).committed.num_examples, state.warnings) == ("completed", 270, [])


@dataclasses.dataclass(frozen=True, kw_only=True)
class OwnSets(Tabular):
    def _at_site(self, site, part):
        return TensorDataset(torch.zeros(8, 2), torch.arange(8) % 2)


def test_a_task_that_chooses_its_own_sets_is_refused(tmp_path):
    config, sites, _ = prepare(tmp_path / "own", holdout={"fraction": 0.5})
    task = OwnSets(target="ill", columns=("age", "crp"), classes=("no", "yes"), hidden=())
    sites.workers = {name: dataclasses.replace(worker, task=task) for name, worker in sites.workers.items()}
    with pytest.raises(RunError):
        serve(tmp_path / "own/run", config, sites)
    assert "the task chooses its own evaluation set" in sites.seen[-1].failure.reason
