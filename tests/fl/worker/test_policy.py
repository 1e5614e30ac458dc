"""Every operation, without and with noise, against every restriction of the owner's policy.

The matrix is generated from the subclasses of ``Operation`` and the fields of the policy's tables, so a new operation
or a new key fails here until its effect is stated.
"""

import dataclasses

import numpy as np
import pytest

from fl.arrays import vector_of
from fl.config import to_dict
from fl.policy import request_checks
from fl.policy.analyses import AnalysisPolicy
from fl.policy.data import DataPolicy
from fl.policy.privacy import PrivacyPolicy
from fl.privacy.section import PrivacySection
from fl.protocol import operations
from fl.protocol.operations import Operation, operation_of
from fl.protocol.port import Request
from fl.protocol.site_state import StateRef
from fl.queries import Evaluation
from fl.queries.noised import NoisedEvaluation
from fl.secagg.policy import SitePolicy
from fl.secagg.vectors import vector_digest
from fl.tasks.base import Site
from fl.tasks.builtin.digits import Digits
from fl.tasks.interface.personalisation import PersonalisationConfig
from fl.tasks.interface.state import SiteState
from fl.tasks.interface.training import TrainingConfig
from fl.tasks.personalisation.site import RESULT
from fl.tasks.trainer.loop import initial_arrays
from fl.worker import releases, worker
from fl.worker.secagg import SecureSite
from fl.worker.state_store import DirectoryStore
from fl.worker.state_versions import StateVersions
from fl.worker.worker import Worker
from tests.support.policies import opened

pytestmark = [pytest.mark.guarantee, pytest.mark.guarantee]

TASK = Digits(network="linear")
OPERATIONS = sorted(name for name, it in vars(operations).items() if isinstance(it, type) and Operation in it.__bases__)
OPERATIONS.remove("Preparation")
NO_STATISTICS = {"Initialise", "FetchBase", "Ping", "CheckData", "Personalise", "Trial"}
HAVE_A_PRIVATE_FORM = {"Train", "RunQuery", "Ping", "CheckData", "Personalise"}
STATISTICS, QUERY, CHARGED = set(OPERATIONS) - NO_STATISTICS, {"RunQuery"}, {"Train", "RunQuery"}
EVALUATIONS = {"Evaluate", "EvaluatePersonalised"}

# A restriction that forbids everything it applies to: its value, and the operations it refuses without and with noise.
RESTRICTIONS = {
    "secagg.required": ("true", STATISTICS, CHARGED),
    "secagg.unmasked": ('"ask"', STATISTICS, CHARGED),
    "secagg.min_cohort": ("50", {"Train"}, {"Train"}),
    "data.min_rows": ("100000", STATISTICS - EVALUATIONS, CHARGED),
    "data.secagg_only": ("true", {*QUERY, "CountClasses"}, QUERY),
    "data.questions_per_day": ("0", {*QUERY, "CheckData"}, {*QUERY, "CheckData"}),
    "privacy.required": ("true", {*STATISTICS, "Personalise", "Trial"}, set()),
    "privacy.epsilon": ("0.001", {*STATISTICS, "Personalise", "Trial"}, CHARGED),
}
# Keys that need a masked session, a particular query or particular terms, by the file that tests them.
ELSEWHERE = {
    "tests/fl/secagg": "secagg.min_sites secagg.min_aggregate secagg.max_dropout_fraction secagg.profiles "
    "secagg.suites secagg.max_clip secagg.max_parameters secagg.max_attempts secagg.min_difference secagg.aggregator "
    "secagg.privacy_required",
    "tests/fl/workflows/test_analytics.py": "data.min_people secagg.similar_cohorts",
    "tests/fl/worker/test_data_rules.py": "data.min_cell data.columns data.id_column privacy.allow_unprotected "
    "data.paths data.row_numbers",
    "tests/fl/policy/test_defaults.py": "data.selections data.expressions data.groups",
    "tests/fl/worker/test_holdout_policy.py": "data.holdouts",
    "tests/fl/worker/test_analyses.py": "analyses.allow analyses.max_terms_per_row analyses.min_time_step "
    "analyses.max_depth analyses.max_sums analyses.min_cell",
    "tests/fl/analyses/test_inference.py": "analyses.site_estimates",
    "tests/fl/workflows/test_baseline.py": "data.intervals",
    "tests/fl/tasks/test_access.py": "data.model_dirs",
    "tests/fl/privacy": "privacy.epsilon_per_run privacy.delta privacy.modes privacy.protects privacy.group",
}


@pytest.fixture(scope="module")
def model():
    return initial_arrays(TASK, 1)


def request_for(name, model, *, is_private):
    digest, section = vector_digest(vector_of(model)).hex(), PrivacySection(epsilon=1.0, mode="local")
    query = (
        NoisedEvaluation(model=digest, metrics=("accuracy",), limits=(1.0,))
        if is_private
        else Evaluation(model=digest, metrics=("accuracy",))
    )
    fields = {"FetchBase": {"entry": "none"}, "RunQuery": {"query": query.to_options()}}.get(name, {})
    terms = section.query_terms(1) if name == "RunQuery" else section.terms(1)
    privacy = {"run": "run", "terms": to_dict(terms)} if is_private else None
    return getattr(operations, name)(**fields).request(round=1, attempt=1, seed=1, cohort=3, privacy=privacy)


def answer(directory, request, model, restriction=""):
    (directory / "policy.toml").write_text(opened(restriction))
    site = Worker(TASK, TrainingConfig(), Site("a", num_partitions=40), SecureSite(directory, {}))
    if request.options.keys().isdisjoint({operations.PERSONALISE, operations.PERSONALISED}):
        return site.answer(request, model)
    training = TrainingConfig(personalisation=PersonalisationConfig(method="finetune"))
    store, state = DirectoryStore(directory / "state", durable=False), SiteState()
    state.save_result(RESULT, model)
    StateVersions(store, "run").save(state, None)
    return dataclasses.replace(site, training=training, store=store).answer(request, model, state=StateRef(run="run"))


def test_every_operation_has_a_rule_and_every_key_of_the_policy_a_test():
    baselines = set(operations.BASELINE_OPERATIONS)  # kinds of Personalise
    steps = set(operations._PREPARATIONS)  # in test_initial_model.py and test_pooling.py
    assert steps <= request_checks.RULES.keys()
    assert sorted(it.__name__ for it in request_checks.RULES.keys() - baselines - steps) == OPERATIONS
    assert {request_checks.RULES[it] for it in baselines} == {request_checks.RULES[operations.Personalise]}
    assert releases.NAMES.keys() == request_checks.RULES.keys()
    tables = {"secagg": SitePolicy, "data": DataPolicy, "analyses": AnalysisPolicy, "privacy": PrivacyPolicy}
    keys = {f"{table}.{field.name}" for table, cls in tables.items() for field in dataclasses.fields(cls)}
    assert keys == {*RESTRICTIONS, *" ".join(ELSEWHERE.values()).split()}


@pytest.mark.parametrize("is_private", [False, True])
@pytest.mark.parametrize("name", OPERATIONS)
@pytest.mark.parametrize("key", ["", *RESTRICTIONS])
def test_a_restriction_refuses_exactly_the_operations_that_it_covers(tmp_path, model, key, name, is_private):
    value, *refuses = RESTRICTIONS.get(key, ("", set(), set()))
    restriction = "[{}]\n{} = {}\n".format(*key.split("."), value) if key else ""
    if key == "privacy.required":
        restriction += "epsilon = 100\n"
    reply = answer(tmp_path, request_for(name, model, is_private=is_private), model, restriction)
    if is_private and name not in HAVE_A_PRIVATE_FORM:
        assert "does not support differential privacy" in reply.failure.reason
    elif name in refuses[is_private]:
        assert reply.failure.code in ("refused", "budget_spent")
        assert not (tmp_path / "privacy.jsonl").exists()
    else:
        assert reply.failure is None
        assert bool(reply.release.refusal) == (key == "data.min_rows" and name in EVALUATIONS)  # it only withholds
    if reply.failure or reply.release.refusal:
        assert (reply.arrays, reply.num_examples, reply.metrics, reply.sums, reply.report) == (None, 0, {}, {}, {})


@pytest.mark.parametrize("key", ["", "secagg.required", "data.secagg_only", "privacy.required"])
def test_a_data_check_reports_counts_only_where_the_owner_allows_unmasked_results(tmp_path, key):
    restriction = "[{}]\n{} = true\n".format(*key.split(".")) + "epsilon = 1\n" * ("privacy" in key) if key else ""
    request = operations.CheckData(with_counts=True).request(round=0, attempt=1, seed=1)
    assert ("rows" in answer(tmp_path, request, None, restriction).report) == (not key)


@pytest.mark.parametrize("name", OPERATIONS)
def test_an_operation_without_a_rule_is_refused_before_anything_is_computed(tmp_path, model, name, monkeypatch):
    monkeypatch.setattr(
        request_checks, "RULES", {cls: rule for cls, rule in request_checks.RULES.items() if cls.__name__ != name}
    )
    monkeypatch.setattr(worker, "compute", lambda job: pytest.fail("computed"))
    failure = answer(tmp_path, request_for(name, model, is_private=False), model).failure
    assert (failure.code, name in failure.reason) == ("refused", True)


def test_an_unknown_phase_is_not_taken_for_training(tmp_path, model):
    reply = answer(tmp_path, Request(phase="predict", round=1, attempt=1, seed=1), model)
    assert (reply.arrays, "unknown request 'predict'" in reply.failure.reason) == (None, True)


@pytest.mark.parametrize("name", sorted(NO_STATISTICS - {"CheckData", "Personalise", "Trial"}))
def test_an_operation_that_needs_no_permission_reads_no_data(tmp_path, model, name):
    site = Worker(TASK, TrainingConfig(), Site("a", tmp_path / "missing"))
    assert site.answer(request_for(name, model, is_private=False), None).failure is None


def test_a_process_that_is_not_disposable_skips_a_trial(tmp_path, model):
    site = Worker(TASK, TrainingConfig(), Site("a", tmp_path / "missing"))
    assert site.answer(request_for("Trial", model, is_private=False), model).report == {"trial": "skipped"}


# The phase and options that 0.1.0 sends and expects.
WIRE = [
    (operations.Initialise(), "initialise", {"base": True}),
    (operations.Initialise(send_frozen=True), "initialise", {}),
    (operations.CountClasses(), "initialise", {"count": 1.0}),
    (
        operations.Train(overrides={"proximal_mu": 0.1}, work={"a": [1, 2]}),
        "train",
        {"proximal_mu": 0.1, "work": {"a": [1, 2]}},
    ),
    (
        operations.Train(evaluate=True, classes=3, effort={"a": 2.0}),
        "secagg",
        {"evaluate": 1.0, "classes": 3, "effort": {"a": 2.0}},
    ),
    (operations.CountClasses(), "secagg", {"count": 1.0}),
    (operations.Evaluate(), "evaluate", {}),
    (operations.Ping(), "measure", {"known": True}),
    (operations.CheckData(), "measure", {}),
    (operations.CheckData(with_counts=True), "measure", {"numbers": True}),
    (operations.RunQuery(query={"kind": "vote"}), "measure", {"question": {"kind": "vote"}}),
    (operations.RunQuery(query={}), "secagg", {"question": {}}),
]


@pytest.mark.parametrize(("operation", "phase", "options"), WIRE)
def test_the_wire_format_is_that_of_earlier_releases(operation, phase, options):
    request = operation.request(round=1, attempt=1, seed=1, stage="mask" * (phase == "secagg"))
    assert (request.phase, request.options) == (phase, options)
    assert operation_of(request) == operation


def test_an_unmasked_private_answer_is_charged_once(tmp_path, model):
    first, second = (answer(tmp_path, request_for("Train", model, is_private=True), model) for _ in range(2))
    assert np.array_equal(vector_of(first.arrays), vector_of(second.arrays))
    assert len((tmp_path / "privacy.jsonl").read_text().splitlines()) == 1


def test_a_site_refuses_a_private_request_of_a_method_that_keeps_state(tmp_path, model):
    training = TrainingConfig(personalisation=PersonalisationConfig(method="ditto"))
    site = Worker(TASK, training, Site("a", num_partitions=40), SecureSite(tmp_path, {}))
    reply = site.answer(request_for("Train", model, is_private=True), model)
    assert "ditto does not support differential privacy" in reply.failure.reason


def test_a_site_without_enough_budget_refuses_a_secure_round_at_its_first_stage(tmp_path, model):
    terms = {"run": "run", "terms": to_dict(PrivacySection(epsilon=1.0, mode="local").terms(1))}
    unmasked, masked = (
        answer(tmp_path, request, model, "[privacy]\nepsilon = 0.001\n").failure
        for stage in ("", "advertise")
        for request in [operations.Train().request(round=1, attempt=1, seed=1, cohort=3, stage=stage, privacy=terms)]
    )
    assert unmasked is not None
    assert masked == unmasked
