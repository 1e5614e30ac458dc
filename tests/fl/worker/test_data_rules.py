"""The policy's rules about data in the pipeline: what the defaults close, and what the open preset does not."""

import dataclasses

import pytest
from torch.utils.data import DataLoader, TensorDataset

from fl.arrays import vector_of
from fl.data.access import BLANK_ROWS_WARNING, DataAccess
from fl.errors import RunError, TooFewSitesError
from fl.metrics import pooled
from fl.policy import loader
from fl.privacy.ledger import Ledger, ledger_path, ledger_paths
from fl.protocol.operations import CheckData, CountClasses, Evaluate, Initialise, Ping, RunQuery, Train
from fl.queries import Vote
from fl.runfile import RunConfig, options
from fl.secagg.vectors import vector_digest
from fl.tasks import registry
from fl.tasks.builtin.tabular import Tabular
from fl.tasks.trainer.loop import initial_arrays
from simulations.engine.secure import secure_federation
from tests.support.policies import OPEN, closed
from tests.support.policy_site import TASK, V3, PolicySite, privacy, write_table
from tests.support.rounds.working import WorkingSites, serve

pytestmark = pytest.mark.guarantee

BUDGET = "[privacy]\nepsilon = 5.0\n"
FLOORS = "[data]\nmin_rows = 50\n"


def refusal(reply):
    assert (reply.failure.code, reply.arrays, reply.num_examples, reply.sums) == ("refused", None, 0, {})
    return reply.failure.reason


def unprotected(site, budget=""):
    return [(work.run, work.reason) for work in Ledger(ledger_path(site.state, budget)).read().unprotected]


def run(directory, policy, sizes, *, is_masked=False, **tables):
    """Run a run file on sites with one policy; return the final state and the sites."""
    config = RunConfig.from_dict({"task": TASK, "run": {"rounds": 2}, **tables} | ({"secagg": {}} if is_masked else {}))
    data = {f"s{place}": write_table(directory / f"s{place}", rows, seed=place) for place, rows in enumerate(sizes)}
    (directory / "keys").mkdir()
    credentials, secure = secure_federation(directory / "keys", list(data))
    for site in secure.values():
        (site.directory / "policy.toml").write_text(closed(policy))
    sites = WorkingSites(config, data, secure)
    return serve(directory / "run", config, sites, credentials if is_masked else None), sites


# ---- the file ----


@pytest.mark.parametrize("version", ["4", "0", '"2"', "true", "2.0"])
def test_a_policy_of_an_unknown_version_allows_nothing(tmp_path, version):
    reply = PolicySite(tmp_path, f"version = {version}\n").ask(Train())
    assert (reply.failure.code, reply.arrays, reply.release.protection) == ("task_failed", None, "none")


@pytest.mark.parametrize("setting", ["min_cell = 10", "columns = []", 'id_column = "patient"'])
def test_a_file_without_a_version_stays_invalid_with_a_later_key(tmp_path, setting):
    reply = PolicySite(tmp_path, f"[data]\n{setting}\n").ask(Train())
    assert (reply.failure.code, reply.arrays) == ("task_failed", None)


def test_the_policy_is_parsed_once_for_a_request(tmp_path, monkeypatch):
    site, parsed, parse = PolicySite(tmp_path, V3 + BUDGET + FLOORS), [], loader.parse_toml
    monkeypatch.setattr(loader, "parse_toml", lambda *arguments: parsed.append(1) or parse(*arguments))
    assert site.ask(Train(), private=privacy()).failure is None
    assert len(parsed) == 1


# ---- a budget ----


@pytest.mark.parametrize("key", ["epsilon", "epsilon_per_run"])
@pytest.mark.parametrize("operation", [Train(), Evaluate(), CountClasses()])
def test_a_budget_refuses_work_without_noise(tmp_path, operation, key):
    site = PolicySite(tmp_path, f"{V3}[privacy]\n{key} = 5.0\n")
    assert f"privacy.{key} = 5.0 without privacy.allow_unprotected" in refusal(site.ask(operation))
    assert ledger_paths(site.state) == {}


@pytest.mark.parametrize("policy", [OPEN, V3, V3 + BUDGET + "allow_unprotected = true\n"])
def test_work_without_noise_is_recorded_once_for_each_kind_where_it_is_allowed(tmp_path, policy):
    site = PolicySite(tmp_path, policy)
    for operation in (Ping(), Initialise(), CheckData(), Train(), Train(), Evaluate(), CheckData(with_counts=True)):
        assert site.ask(operation).failure is None
    assert unprotected(site) == [("plain-run", "train"), ("plain-run", "evaluate"), ("plain-run", "data check")]


def test_a_data_check_at_a_site_with_a_budget_reports_no_counts(tmp_path):
    site = PolicySite(tmp_path, V3 + BUDGET)
    reply = site.ask(CheckData(with_counts=True))
    assert ("rows" in reply.report, reply.warnings, unprotected(site)) == (False, (BLANK_ROWS_WARNING,), [])


def test_work_without_noise_is_not_sent_if_it_cannot_be_recorded(tmp_path):
    site = PolicySite(tmp_path)
    (site.state / "privacy.lock").mkdir()
    reply = site.ask(Train())
    assert (reply.failure.code, reply.arrays) == ("task_failed", None)


def test_datasets_of_one_population_share_a_budget_and_no_stored_answer(tmp_path):
    site = PolicySite(tmp_path, V3 + "[privacy]\nepsilon = 1.2\n")

    def ask(dataset, budget, run):
        return site.ask(Train(), private=privacy(run), access=DataAccess(dataset=dataset, budget=budget))

    assert ask("ecg", "heart", "first").failure is None
    assert ask("echo", "heart", "second").failure.code == "budget_spent"
    assert ask("echo", "heart", "first").failure.code == "budget_spent"
    assert ask("biopsies", "", "third").failure is None
    assert ask("ecg", "heart", "first").release.epsilon == 0
    assert list(ledger_paths(site.state)) == ["", "heart"]


def test_a_budget_refuses_a_masked_run_without_noise_at_its_first_stage(tmp_path):
    with pytest.raises(TooFewSitesError):
        run(tmp_path, V3 + BUDGET, [100] * 3, is_masked=True, round={"wait_s": 0.01})
    assert "privacy.allow_unprotected" in (tmp_path / "run" / "events.jsonl").read_text()
    assert not list(tmp_path.rglob("privacy.jsonl"))


# ---- minimum counts ----


@pytest.mark.parametrize(("operation", "private"), [(Train(), None), (Train(), privacy()), (CountClasses(), None)])
def test_too_few_rows_are_refused(tmp_path, operation, private):
    site = PolicySite(tmp_path, V3 + FLOORS, rows=40)
    reason = refusal(site.ask(operation, private=private))
    assert reason.endswith("(data.min_rows = 50)")
    assert ledger_paths(site.state) == {}


def test_a_site_without_a_file_needs_ten_rows_and_an_open_one_any(tmp_path):
    site = PolicySite(tmp_path, rows=9)
    assert site.ask(Train(), split="position").failure is None
    site.state = tmp_path / "without"
    assert "secagg.unmasked" in refusal(site.ask(Train(), split="position"))
    approved = DataAccess(permits_unmasked=True)
    assert "data.min_rows = 10" in refusal(site.ask(Train(), split="position", access=approved))


def test_one_row_is_refused_even_without_min_rows_because_the_reply_would_state_that_count(tmp_path):
    assert "data.min_cell = 5" in refusal(PolicySite(tmp_path, V3 + "data.min_rows = 1", rows=1).ask(Train()))


@pytest.mark.parametrize(
    ("operation", "training"),
    [
        (Train(), {"batch_size": 1, "max_batches": 1, "epochs": 60}),
        (Train(overrides={"batch_size": 7, "max_batches": 7}), {}),
        (Train(work={"a": [1, 1]}), {}),
        (Train(effort={"a": 0.1}), {}),
    ],
)
def test_the_centre_cannot_get_an_update_of_a_few_rows_by_limiting_the_batches(tmp_path, operation, training):
    assert "raise training.max_batches" in refusal(PolicySite(tmp_path, V3 + FLOORS).ask(operation, **training))


@dataclasses.dataclass(frozen=True, kw_only=True)
class Sampled(Tabular):
    rows: int = 60

    def train_data(self, site):
        return DataLoader(super().train_data(site), batch_size=5, sampler=[*range(self.rows)] * 2)


def test_the_minimum_counts_the_distinct_rows_that_a_loader_draws(tmp_path):
    task, site = {"name": f"{__name__}:Sampled"}, PolicySite(tmp_path, V3 + FLOORS)
    assert site.ask(Train(), task=task).release.rows == 60
    assert "data.min_rows = 50" in refusal(site.ask(Train(), task=task | {"rows": 40}))
    assert "data.min_rows = 50" in refusal(site.ask(Train(), task=task, batch_size=25, max_batches=2))


def test_batches_that_cover_the_minimum_are_accepted_and_logged_as_the_rows(tmp_path):
    reply = PolicySite(tmp_path, V3 + FLOORS).ask(Train(), batch_size=25, max_batches=2)
    assert (reply.failure, reply.release.rows) == (None, 50)


@pytest.mark.parametrize(("visits", "max_batches", "is_refused"), [(30, None, True), (5, None, False), (5, 2, True)])
def test_min_people_counts_the_people_whose_rows_are_trained_on(tmp_path, visits, max_batches, is_refused):
    site = PolicySite(tmp_path, V3 + '[data]\nmin_people = 20\nid_column = "patient"\n', visits=visits)
    reply = site.ask(Train(), max_batches=max_batches)
    assert "data.min_people = 20" in refusal(reply) if is_refused else reply.failure is None


def test_min_people_is_not_met_if_nothing_identifies_people(tmp_path):
    assert "id_column" in refusal(PolicySite(tmp_path, V3 + "[data]\nmin_people = 2\n").ask(Train()))


def test_min_people_applies_to_the_evaluation_set_of_a_vote(tmp_path):
    model = vector_digest(vector_of(initial_arrays(registry.create("tabular", options(TASK)), 1))).hex()
    site = PolicySite(tmp_path, V3 + '[data]\nmin_people = 40\nid_column = "patient"\n', visits=5)
    assert "data.min_people" in refusal(site.ask(RunQuery(query=Vote(model=model).to_options())))


def test_a_site_with_a_small_evaluation_set_sends_no_metrics_and_says_why(tmp_path):
    site = PolicySite(tmp_path / "closed", V3 + FLOORS, rows=100)
    reply = site.ask(Evaluate(), metrics=("auroc",))
    assert (reply.failure, reply.num_examples, reply.metrics, reply.sums) == (None, 0, {}, {})
    assert "data.min_rows = 50" in reply.warnings[0]
    assert (reply.release.protection, reply.release.refusal, unprotected(site)) == ("none", reply.warnings[0], [])
    assert "auroc" in PolicySite(tmp_path / "open", rows=100).ask(Evaluate(), metrics=("auroc",)).metrics


@pytest.mark.parametrize("is_masked", [False, True])
def test_a_run_continues_without_the_small_site_and_the_metrics_of_the_middle_one(tmp_path, is_masked):
    tables = {"training": {"class_weights": "balanced"}, "evaluation": {"metrics": ["auroc"]}}
    state, _ = run(tmp_path, V3 + FLOORS, [400, 400, 400, 100, 1], is_masked=is_masked, **tables)
    assert state.classes.sites == 4
    assert set(state.round(2).closed.survivors) == {"s0", "s1", "s2", "s3"}
    assert 0 < state.round(1).evaluated["sites"].metrics["auroc_approx"] < 1
    assert any("no evaluation metrics" in warning for warning in state.data_warnings["s3"])


# ---- counts ----


def test_secagg_only_keeps_class_counts_and_score_histograms_at_the_site(tmp_path):
    policy = "[data]\nsecagg_only = true\n"
    site, lenient = PolicySite(tmp_path / "closed", V3 + policy), PolicySite(tmp_path / "open", V3)
    assert "list training.class_weights as numbers" in refusal(site.ask(CountClasses()))
    reply = site.ask(Evaluate(), metrics=("auroc", "f1"))
    assert (reply.metrics, reply.sums) == ({}, {})
    assert "add [secagg]" in reply.failure.reason
    assert lenient.ask(CountClasses()).sums
    assert lenient.ask(Evaluate(), metrics=("auroc",)).sums


def test_under_secagg_only_a_plain_run_trains_and_a_masked_run_also_gets_its_counts(tmp_path):
    policy, evaluation = V3 + "[data]\nsecagg_only = true\n", {"metrics": ["auroc"]}
    with pytest.raises(RunError, match=r"evaluation\.metrics would omit this site.*data\.secagg_only"):
        run(tmp_path / "biased", policy, [300] * 3, evaluation=evaluation)
    state, sites = run(tmp_path / "plain", policy, [300] * 3)
    assert state.committed_rounds == 2
    assert not any(reply.sums for reply in sites.seen)
    balanced = {"training": {"class_weights": "balanced"}, "evaluation": evaluation}
    with pytest.raises(TooFewSitesError, match=r"counting the classes.*data\.secagg_only"):
        run(tmp_path / "balanced", policy, [300] * 3, **balanced)
    state, _ = run(tmp_path / "masked", policy, [300] * 3, is_masked=True, **balanced)
    assert state.classes.sites == 3
    assert 0 < state.round(1).evaluated["sites"].metrics["auroc_approx"] < 1


@pytest.mark.parametrize("policy", [V3, ""])
def test_no_class_count_or_histogram_bin_is_below_min_cell_unless_the_site_is_open(tmp_path, policy):
    counts = PolicySite(tmp_path / "rare", policy, ill=3).ask(CountClasses())
    scores = PolicySite(tmp_path / "common", policy).ask(Evaluate(), metrics=("auroc",))
    for reply in (counts, scores):
        smallest = min(count for name, count in reply.sums.items() if count and name != pooled.OUTPUTS)
        assert (smallest >= 5, bool(reply.warnings)) == (bool(policy), bool(policy))
    assert counts.sums["class0"] + counts.sums["class1"] == counts.num_examples


# ---- privacy units ----


@dataclasses.dataclass(frozen=True, kw_only=True)
class Oversampled(Tabular):
    """Repeats each ill patient's row twenty times."""

    def train_data(self, site):
        inputs, targets = super().train_data(site).tensors
        times = 1 + 19 * targets
        return TensorDataset(inputs.repeat_interleave(times, 0), targets.repeat_interleave(times))


def test_a_private_task_that_repeats_rows_without_declaring_it_is_refused_unless_the_site_is_open(tmp_path):
    task, site = {"name": f"{__name__}:Oversampled"}, PolicySite(tmp_path / "closed", V3)
    reply = site.ask(Train(), private=privacy(), task=task)
    assert ("does not declare whom each example belongs to" in reply.failure.reason, reply.num_examples) == (True, 0)
    assert ledger_paths(site.state) == {}
    assert PolicySite(tmp_path / "open").ask(Train(), private=privacy(), task=task).num_examples > 300


# ---- columns and queries ----


@pytest.mark.parametrize("operation", [Initialise(), CheckData(), CountClasses(), Evaluate(), Train()])
@pytest.mark.parametrize(
    ("setting", "task", "named"),
    [('columns = ["age", "ill"]', {}, "crp"), ('id_column = "patient"', {"group": "ward"}, "task.group")],
)
def test_the_owners_columns_are_checked_before_any_data_is_read(tmp_path, operation, setting, task, named):
    site = PolicySite(tmp_path, f"{V3}[data]\n{setting}\n")
    (site.data / "t.csv").unlink()
    assert named in refusal(site.ask(operation, task=task))


def test_a_datasets_own_columns_take_precedence_and_apply_at_an_open_site(tmp_path):
    access = DataAccess(dataset="heart", columns=("age", "crp", "ill"))
    assert PolicySite(tmp_path / "closed", V3 + "[data]\ncolumns = []\n").ask(Train(), access=access).failure is None
    narrow = dataclasses.replace(access, columns=("age", "ill"))
    assert "crp" in refusal(PolicySite(tmp_path / "open").ask(Train(), access=narrow))


@pytest.mark.parametrize("policy", [V3, V3 + 'data.paths = "any"'])
def test_a_site_without_a_data_directory_reads_the_run_files_path_only_if_its_owner_allows_it(tmp_path, policy):
    site = PolicySite(tmp_path, policy)
    path, site.data = str(site.data / "t.csv"), None
    assert (site.ask(Train(), task={"path": path}).failure is None) == (policy != V3)


def test_data_checks_count_as_queries_whichever_dataset_they_name(tmp_path):
    site = PolicySite(tmp_path, V3 + "[data]\nqueries_per_day = 1\n")
    other = {"columns": ["age"], "scale": {"age": [65, 10]}}
    assert [site.ask(CheckData()).failure for _ in range(2)] == [None] * 2
    assert "queries_per_day" in refusal(site.ask(CheckData(), task=other))
    assert "queries_per_day" in refusal(site.ask(CheckData(), access=DataAccess(dataset="other", budget="other")))


@pytest.mark.parametrize("line", ["P,a,97,20,no", "P,a,old,20,no", "P,a,60,20,maybe", "P,a,60,20,", "P,a,60,20,no,7"])
def test_no_error_names_a_row_unless_the_owner_allows_it(tmp_path, line):
    for name, policy in {"open": "", "closed": V3}.items():
        site, task = PolicySite(tmp_path / name, policy), {"missing_values": {"age": [97]}}
        with (site.data / "t.csv").open("a") as table:
            table.write(f"{line}\n")
        (problem,) = site.ask(CheckData(), task=task).report["refused"]
        for text in (problem, site.ask(Train(), task=task).failure.reason):
            assert ("some row" in text, "301" in text) == (bool(policy), not policy), text


# ---- what the egress log is given ----


def test_each_unmasked_reply_describes_what_it_discloses(tmp_path):
    site = PolicySite(tmp_path)
    for operation, request, protection in [
        (Ping(), "ping", "none"),
        (Initialise(), "initialise", "none"),
        (CheckData(), "data check", "none"),
        (CountClasses(), "count classes", "plain"),
        (Evaluate(), "evaluate", "plain"),
        (Train(), "train", "plain"),
    ]:
        reply = site.ask(operation)
        assert (reply.release.request, reply.release.protection) == (request, protection)
        assert reply.release.rows == (reply.num_examples or None)
    assert sorted(reply.release.columns) == ["age", "crp", "ill"]
    assert site.ask(CheckData(with_counts=True)).release.rows == 300


def test_a_private_reply_states_its_cost_and_a_repeated_one_costs_nothing(tmp_path):
    site = PolicySite(tmp_path, V3 + "[privacy]\nepsilon = 6.0\n")
    first, again, second, third = (site.ask(Train(), private=privacy(run, 4.0)).release for run in "aabc")
    assert [it.protection for it in (first, again, second, third)] == ["noised"] * 3 + ["none"]
    costs = [(it.epsilon, it.epsilon_total) for it in (first, again, second)]
    assert costs == [pytest.approx(pair, abs=0.01) for pair in [(4, 4), (0, 4), (1.96, 5.96)]]
    assert (third.epsilon, "privacy.epsilon = 6" in third.refusal) == (None, True)


def test_a_refusal_has_its_reason_and_an_error_has_none(tmp_path):
    site = PolicySite(tmp_path, "[secagg]\nrequired = true\n")
    assert "secagg.required" in site.ask(Train()).release.refusal
    failed = PolicySite(tmp_path / "other").ask(RunQuery(query={"kind": "<b>"})).release
    assert (failed.request, failed.protection, failed.refusal) == ("query", "none", "")


@pytest.mark.parametrize("tables", [{}, {"privacy": {"epsilon": 4.0}}])
def test_only_the_mask_stage_of_secure_aggregation_discloses_a_result(tmp_path, tables):
    _, sites = run(tmp_path, V3 + FLOORS, [300] * 4 + [20], is_masked=True, **tables)
    first_round = [reply for reply in sites.seen if reply.request.round == 1 and reply.request.stage]
    for reply in first_round:
        release = reply.release
        if reply.request.stage != "mask":
            assert (release.request, release.protection) == (f"secure aggregation: {reply.request.stage}", "none")
        elif reply.site == "s4":
            assert (release.protection, release.epsilon, "data.min_rows" in release.refusal) == ("none", None, True)
        else:
            assert (release.request, release.protection) == ("train", "masked+noised" if tables else "masked")
            assert (release.rows > 200, release.epsilon is not None) == (True, bool(tables))
    assert {reply.site for reply in first_round if reply.request.stage == "mask"} == set(sites.workers)
    ledger = Ledger(ledger_path(sites.workers["s0"].secure.directory)).read()
    assert (bool(ledger.unprotected), bool(ledger.runs)) == (not tables, bool(tables))
