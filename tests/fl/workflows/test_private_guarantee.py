"""The basis of the privacy guarantee: sensitivity, what leaves a site, budget accounting, and private queries."""

import dataclasses
import json
import math
import pickle
import time

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch.utils.data import TensorDataset

from fl.aggregation.private import terms_of
from fl.arrays import ArrayFile, vector_of
from fl.errors import ConfigError, TaskError, TooFewSitesError
from fl.flower.strategy_factory import create_aggregator
from fl.journal import events
from fl.journal.checkpoint import model_path
from fl.journal.event_log import Journal, read
from fl.journal.snapshot import mark_restored
from fl.policy.privacy import PrivacyPolicy
from fl.privacy.ledger import Charge, Ledger
from fl.protocol.operations import COUNT, QUESTION, CheckData, privacy_terms
from fl.protocol.port import Request
from fl.queries import Statistics
from fl.queries.noised import NoisedStatistics
from fl.report.facts.gather import gather
from fl.report.render.page import render
from fl.runfile import options
from fl.secagg.noised import noised
from fl.secagg.receipt import verify_receipt
from fl.secagg.roster import parse_roster
from fl.tasks import Site, TrainingConfig, registry
from fl.tasks.builtin.digits import Digits
from fl.tasks.builtin.images import Images
from fl.tasks.per_example import layers, sums
from fl.tasks.per_example.metrics import sum_metrics
from fl.tasks.per_example.records import Records
from fl.tasks.trainer.loop import evaluate, initial_arrays
from fl.worker.privacy import PrivateSite, records_for_round
from fl.workflows import complete_model
from fl.workflows.kinds import engine_for
from server import journals
from tests.fl.workflows.test_private import Sites, asked, config, run
from tests.support.policies import opened

pytestmark = pytest.mark.guarantee

CPU, SITE, LINEAR = TrainingConfig(device="cpu"), Site("site-1", None, 1, 20), Digits(network="linear")
TABLE = {
    "name": "tabular",
    "target": "ill",
    "columns": ["age"],
    "classes": [0, 1],
    "hidden": [],
    "scale": {"age": [50.0, 15.0]},
}
MARKER = "Zq7marker"


def with_task(sites, task):
    sites.workers = {name: dataclasses.replace(it, task=task) for name, it in sites.workers.items()}
    return sites


def hospitals(directory, table=TABLE, rows=600):
    """Four sites with a table each, in which a patient has three rows."""
    sites = with_task(Sites(directory), registry.create("tabular", options(table)))
    for place, (name, worker) in enumerate(sites.workers.items()):
        (data := directory / name / "data").mkdir()
        ages = np.random.default_rng(place).normal(60, 10, rows)
        lines = [f"p{row // 3},{age:.1f},{int(age > 60)}" for row, age in enumerate(ages)]
        (data / "rows.csv").write_text("\n".join(["who,age,ill", *lines]))
        sites.workers[name] = dataclasses.replace(worker, site=Site(name, data))
    return sites


def private_sites(sites):
    return [
        PrivateSite.of(it.task, CPU, it.site, asked(), it.secure.directory, PrivacyPolicy())
        for it in sites.workers.values()
    ]


def change_row(worker, row, line):
    path = worker.site.data_dir / "rows.csv"
    lines = path.read_text().split("\n")
    lines[1 + row] = line
    path.write_text("\n".join(lines))


def allow(worker, policy):
    (worker.secure.directory / "policy.toml").write_text(opened(f"[privacy]\n{policy}"))


def summed(task, inputs, targets, owners=None, clip=0.5):
    some = Records(TensorDataset(inputs, targets), np.arange(len(inputs)) if owners is None else owners)
    return sums.sum_gradients(task, initial_arrays(task, 1), SITE, CPU, clip=clip, seed=1, records=some).vector


# ---- sensitivity ----


@settings(max_examples=20, deadline=None)
@given(
    st.sets(st.integers(0, 6), min_size=1),
    st.floats(width=32),
    st.sampled_from([1e-6, 0.5]),
    st.binary(min_size=32, max_size=32),
)
def test_blanking_a_patient_or_any_of_their_records_moves_the_integers_within_the_bound(blanked, value, clip, key):
    inputs, targets = Digits().train_data(Site("a", num_partitions=16))[:70]
    owners, theirs = np.arange(70) % 10, np.arange(7) * 10 + 5  # in two pieces of 64
    inputs[theirs], targets[theirs] = value, 3  # they all point the same way
    without = inputs.clone()
    without[theirs[sorted(blanked)]] = math.nan
    grid = terms_of(config()).grid(650, sites=10, noisy_sites=6)
    one, other = (noised(summed(LINEAR, it, targets, owners, clip), grid, key) for it in (inputs, without))
    assert np.linalg.norm((one - other).view(np.int32)) <= grid.sensitivity


def test_a_patient_under_record_level_clipping_moves_the_sum_further():
    inputs, targets = torch.ones(7, 1, 8, 8), torch.full((7,), 3)
    assert np.linalg.norm(summed(LINEAR, inputs, targets, np.zeros(7, int))) == pytest.approx(1, abs=0.002)
    assert np.linalg.norm(summed(LINEAR, inputs, targets)) > 6.9


@pytest.mark.parametrize(
    "task", [Digits(), Digits(network="mlp"), Images(classes=tuple("0123456789"), size=8, channels=1, width=8)]
)
def test_one_backward_pass_gives_the_per_example_gradients(task, monkeypatch):
    inputs, targets = Digits().train_data(SITE).tensors
    inputs[3] = math.nan
    assert layers.is_supported(task.model())
    at_once = summed(task, inputs, targets)
    monkeypatch.setattr(layers, "is_supported", lambda model: False)
    assert np.abs(at_once).max() > 0.1
    assert np.allclose(at_once, summed(task, inputs, targets), atol=1e-4)


def test_metrics_of_a_batch_are_those_of_each_record_alone(monkeypatch):
    def measure():
        return sum_metrics(
            Digits(), initial_arrays(Digits(), 1), SITE, CPU, limits={"loss": 2.3, "accuracy": 1.0}
        ).vector

    at_once = measure()
    monkeypatch.setattr(layers, "is_supported", lambda model: False)
    assert at_once == pytest.approx(measure())


def test_a_layer_with_a_hook_that_could_mix_records_gets_them_one_by_one():
    model = LINEAR.model()
    model[1].register_forward_hook(lambda layer, inputs, outputs: outputs - outputs.mean(0))
    assert not layers.is_supported(model)


def test_gradients_that_share_memory_are_clipped_once():
    both = torch.full((1, 4), 0.01)
    assert torch.cat(sums.clip_and_sum([both, both], 0.001)).norm() <= 1


@pytest.mark.parametrize("rate", [0.5, 1e38])
def test_a_whole_site_moves_the_sum_by_no_more_than_1_and_one_that_diverges_by_nothing(rate):
    task, training = Digits(network="mlp"), TrainingConfig(device="cpu", epochs=3, learning_rate=rate)
    found = sums.clipped_update(task, initial_arrays(task, 1), SITE, training, clip=0.01, seed=1)
    assert np.linalg.norm(found.vector) == pytest.approx(float(rate < 1), abs=1e-5)
    assert np.linalg.norm(found.vector) < 1


@pytest.mark.parametrize("group", [None, "folder"])
def test_a_blank_image_does_not_affect_the_others(tmp_path, group):
    from PIL import Image

    for number in range(20):
        path = tmp_path / "ab"[number % 2] / f"person{number // 4}" / f"{number}.png"
        path.parent.mkdir(parents=True, exist_ok=True)
        Image.new("L", (8, 8), 10 + number).save(path)
    task, site = Images(classes=("a", "b"), size=8, group=group), Site("a", tmp_path, secret=5)

    def seen():
        parts = [Records.of(task, site, part, "patient" if group else "record") for part in ("training", "evaluation")]
        assert sum(map(len, parts)) == (5 if group else 20)
        return torch.stack([it.dataset[place][0] for it in parts for place in range(len(it.owners_N))])

    before = seen()
    Image.new("L", (8, 8)).save(path)
    assert (before != seen()).flatten(1).any(1).sum() == 1


def test_patients_must_be_identified_and_on_one_side_of_the_split():
    class Careless(Digits):
        def patients(self, site, part):
            return np.zeros(len(self.train_data(site) if part == "training" else self.evaluation_data(site)))

    for task, protects, words in [
        (LINEAR, "patient", "does not identify the patient of each example"),
        (Careless(), "patient", "would count twice"),
        (Careless(), "record", "depends on every record"),
    ]:
        with pytest.raises(TaskError, match=words):
            Records.of(task, SITE, "evaluation", protects)


def test_a_sites_evaluation_set_is_secret_and_stable(tmp_path):
    def kept(home):
        (tmp_path / home).mkdir(exist_ok=True)
        return LINEAR.evaluation_data(
            PrivateSite.of(LINEAR, CPU, SITE, asked(), tmp_path / home, PrivacyPolicy()).site
        ).tensors[0]

    assert kept("one").equal(kept("one"))
    assert not kept("one").equal(kept("other"))


# ---- whole runs ----


class FrozenBody(Digits):
    def model(self):
        model = super().model()
        model[1].requires_grad_(False)
        model.register_buffer("constant", torch.ones(3))
        return model


class BodyStays(FrozenBody):
    def is_shared(self, name, tensor):
        return tensor.requires_grad


class BodyTravels(FrozenBody):
    def is_shared(self, name, tensor):
        return True


@pytest.mark.parametrize("protects", ["record", "site"])
@pytest.mark.parametrize(
    ("mode", "kind"), [("distributed", BodyStays), ("distributed", BodyTravels), ("local", FrozenBody)]
)
def test_untrained_tensors_are_bit_identical_after_a_private_run(tmp_path, mode, kind, protects):
    what = config(1, mode=mode, privacy={"epsilon": 4, "mode": mode, "protects": protects})
    run(tmp_path / "run", with_task(Sites(tmp_path), kind(network="mlp")), what)
    with ArrayFile(model_path(tmp_path / "run", 0)) as one, ArrayFile(model_path(tmp_path / "run", 1)) as other:
        after = complete_model.trained_arrays(other) or other.arrays()
        assert {name for name, it in one.arrays().items() if (it != after[name]).any()} == {"3.weight", "3.bias"}
        assert (one.layout.size == 650) == (kind is BodyStays)


def test_a_patient_level_run_counts_patients_and_records_that_in_its_receipt(tmp_path):
    table = {**TABLE, "group": "who"}
    sites = hospitals(tmp_path, table)
    state = run(tmp_path / "run", sites, config(1, task=table, privacy={"epsilon": 4, "protects": "patient"}))
    patients = [len(set(it.task.patients(it.site, "training"))) for it in private_sites(sites)]
    assert state.rounds[1].committed.num_examples == sum(patients)
    roster, receipt = sites.credentials.roster, next((tmp_path / "run").rglob("receipt.json")).read_bytes()
    said = " ".join(verify_receipt(receipt, parse_roster(roster), roster).in_words())
    assert "Proved: these sites agreed to noise for ε ≤ 4 at δ = 1e-5 for each patient" in said
    (spending,) = (it.event for it in read(tmp_path / "run") if isinstance(it.event, events.PrivacyPaid))
    assert spending.rho == sites.ledger("site-1").read().rho


def test_an_owner_sets_the_privacy_unit_and_the_patient_column(tmp_path):
    worker = hospitals(tmp_path, {**TABLE, "group": "who"}).workers["site-1"]
    model = initial_arrays(worker.task, 1)
    allow(worker, 'protects = "patient"\ngroup = "patient_id"')
    assert 'privacy.protects = "patient"' in worker.answer(asked(), model).failure.reason
    assert 'privacy.group = "patient_id"' in worker.answer(asked(protects="patient"), model).failure.reason
    allow(worker, 'protects = "patient"\ngroup = "who"')
    assert worker.answer(asked(protects="patient"), model).failure is None


def test_each_record_is_in_one_partition_and_is_charged_per_partition(tmp_path):
    terms = terms_of(config(6, privacy={"epsilon": 4, "rounds_each": 2, "spare_rounds": 0}))
    assert (terms.turns, terms.answers) == (3, 2)
    parts = [records_for_round(LINEAR, SITE, terms, number)[0].dataset.tensors[0].tolist() for number in (1, 2, 3)]
    assert sorted(it for part in parts for it in part) == sorted(LINEAR.train_data(SITE).tensors[0].tolist())
    sites, model = Sites(tmp_path), initial_arrays(LINEAR, 1)

    def failure(number, **changes):
        worker = dataclasses.replace(sites.workers["site-1"], **changes)
        return worker.answer(asked(number=number, turns=3, answers=2), model).failure

    assert not any(map(failure, (1, 4, 2, 3)))
    assert failure(7).code == "budget_spent"  # the first partition for the third time
    assert "have changed" in failure(5, site=SITE).reason
    assert sites.ledger("site-1").read().rho == pytest.approx(terms.cost.rho)


# ---- budget accounting ----


def test_a_run_that_exceeds_the_budget_is_refused_with_the_owners_numbers(tmp_path):
    sites = Sites(tmp_path)
    for name, worker in sites.workers.items():
        allow(worker, "epsilon = 5")
        sites.ledger(name).charge(Charge(run="before", round=1, rho=0.3731, answers=1, terms="", question=""))
    words = "refused by the policy of site site-0: privacy.epsilon = 5, of which 4.00 is spent; "
    words += "this run would raise that to 5.96"
    with pytest.raises(TooFewSitesError, match=words):
        run(tmp_path / "run", sites, config())


def test_a_site_level_run_costs_a_record_four_times_as_much(tmp_path):
    worker, model = Sites(tmp_path).workers["site-1"], initial_arrays(LINEAR, 1)
    allow(worker, "epsilon = 5")
    assert "would raise that to 8.98" in worker.answer(asked(protects="site", limits={}), model).failure.reason
    allow(worker, 'epsilon = 5\nprotects = "site"')
    assert worker.answer(asked(protects="site", limits={}), model).failure is None


class Killed(BaseException):
    """Nothing catches it."""


def kill(*arguments):
    raise Killed


def test_a_stored_but_uncharged_answer_is_not_resent_for_free(tmp_path, monkeypatch):
    ledger, due = (
        Ledger(tmp_path / "privacy.jsonl"),
        Charge(run="r", round=1, rho=0.1, answers=5, terms="", question="q"),
    )
    ledger.charge(due, b"first")
    next((tmp_path / "privacy-answers").iterdir()).unlink()
    monkeypatch.setattr(ledger, "_append", kill)
    with pytest.raises(Killed):
        ledger.charge(due, b"second")
    assert ledger.stored_answer(due) is None


class Watched(Sites):
    """Records every distinct vector that is sent, and calls ``step`` before the server receives a reply."""

    def replies(self, timeout_s):
        for reply in super().replies(timeout_s):
            if reply.request.phase == "train" or reply.vector is not None:
                self.left.add((reply.site, (vector_of(reply.arrays) if reply.arrays else reply.vector).tobytes()))
            if reply.site == "site-1":
                self.step()
            yield reply


@pytest.mark.parametrize("mode", ["distributed", "local"])
def test_a_server_that_is_killed_at_any_step_gets_no_uncharged_answer(tmp_path, mode):
    what, most = config(2, mode=mode), 0
    for at in range(1, 1000):
        (home := tmp_path / str(at)).mkdir()
        sites, steps = Watched(home), iter(range(at - 1, -1000, -1))
        sites.left, sites.step = set(), lambda *_, steps=steps: next(steps) or kill()
        Journal.create(home / "run", what.to_dict(), durable=False).close()
        for life in (1, 2):  # noqa: B007
            with Journal(home / "run", durable=False) as journal:
                journal.listener, sites.asked = sites.step, []
                try:
                    state = engine_for(what.kind)(
                        journal, what, sites, create_aggregator(what.strategy, None), credentials=sites.credentials
                    ).run()
                    break
                except Killed:
                    state = None
        assert state.committed_rounds == 2
        assert state.epsilon == state.rounds[2].committed.metrics["epsilon"]
        journaled = [record.event for record in read(home / "run")]
        opened = [(event.round, event.attempt) for event in journaled if isinstance(event, events.RoundOpened)]
        assert [(event.round, event.attempt) for event in journaled if isinstance(event, events.PrivacyPaid)] == opened
        for name in sites.workers:
            (spending,) = sites.ledger(name).read().runs.values()
            assert spending.answers == sum(site == name for site, _ in sites.left)
            assert terms_of(what).epsilon_after(spending.answers) <= state.rounds[2].committed.metrics["epsilon"] + 1e-6
            most = max(most, spending.answers)
        if life == 1:
            break
    assert at > 20
    assert most == (2 if mode == "local" else 3)  # unmasked: the same bytes; masked: fresh noise


def kill_after_the_second_charge(directory, sites, what):
    def listen(record):
        if isinstance(record.event, events.PrivacyPaid) and record.event.round == 2:
            kill()

    with Journal.create(directory, what.to_dict(), durable=False) as journal:
        journal.listener = listen
        engine = engine_for(what.kind)(journal, what, sites, create_aggregator(what.strategy, None))
        with pytest.raises(Killed):
            engine.run()


def test_the_report_counts_an_attempt_whose_round_was_not_committed(tmp_path):
    what = config(2, mode="local")
    kill_after_the_second_charge(tmp_path / "run", Sites(tmp_path), what)
    assert f"ε = {terms_of(what).epsilon_after(2):.2f}" in render(gather(tmp_path / "run"))


def test_a_run_that_is_restored_in_its_last_attempt_reports_its_whole_budget(tmp_path):
    what, sites = config(2, mode="local"), Sites(tmp_path)
    kill_after_the_second_charge(tmp_path / "run", sites, what)
    mark_restored(tmp_path / "run", time.time() + 1)
    with Journal(tmp_path / "run", durable=False) as journal:
        state = engine_for(what.kind)(journal, what, sites, create_aggregator(what.strategy, None)).run()
    assert state.committed_rounds == 2
    assert state.epsilon == pytest.approx(what.privacy.epsilon, abs=0.01)


# ---- what leaves a site ----


def test_a_request_with_terms_never_gets_an_exact_answer(tmp_path):
    worker = hospitals(tmp_path).workers["site-1"]
    allow(worker, "required = true")
    model, terms, columns = (
        initial_arrays(worker.task, 1),
        asked(limits={}).options,
        worker.task.survey(worker.site).columns,
    )
    for phase, wanted in [
        ("evaluate", terms),
        ("evaluate", {**terms, COUNT: 1}),
        ("measure", {**terms, QUESTION: Statistics(columns=columns).to_options()}),
        ("measure", {QUESTION: NoisedStatistics(columns=columns, scale={}).to_options()}),
        ("train", asked(mode="central").options),
    ]:
        assert worker.answer(Request(phase=phase, round=1, attempt=1, seed=1, options=wanted, cohort=4), model).failure


@pytest.mark.parametrize("mode", ["distributed", "local"])
def test_a_marker_and_a_value_that_is_not_finite_change_no_length_code_or_text(tmp_path, mode, monkeypatch):
    monkeypatch.setattr(PrivateSite, "_secret", staticmethod(lambda home: 7))  # the set sizes are drawn from the secret
    table = {**TABLE, "group": "who", "missing": "mean", "scale": {"age": [50.0, 1e-3]}}

    def told(home, line):
        home.mkdir()
        sites, shapes = hospitals(home, table, rows=60), []
        for row in range(3):
            change_row(sites.workers["site-1"], row, line)
        answer = sites.replies

        def replies(timeout_s):
            for it in answer(timeout_s):
                assert MARKER.encode() not in pickle.dumps((it.payload, it.report, it.failure))
                assert np.isfinite(list(it.metrics.values())).all()
                sizes = len(it.payload), np.size(it.vector), [array.size for array in (it.arrays or {}).values()]
                shapes.append((it.site, it.failure, it.num_examples, it.report, sorted(it.metrics), sizes))
                yield it

        sites.replies = replies
        run(
            home / "run",
            sites,
            config(1, mode=mode, task=table, privacy={"epsilon": 4, "mode": mode, "protects": "patient"}),
        )
        assert not any(MARKER.encode() in path.read_bytes() for path in (home / "run").rglob("*") if path.is_file())
        return shapes

    usual = told(tmp_path / "usual", f"{MARKER},50.0,1")
    assert told(tmp_path / "empty", f"{MARKER},NaN,1") == usual
    assert told(tmp_path / "huge", f"{MARKER},1e30,1") == usual


@pytest.mark.parametrize("is_required", [False, True])
def test_an_unreadable_table_reveals_neither_row_nor_column_nor_reason(tmp_path, is_required):
    worker, said = hospitals(tmp_path).workers["site-1"], set()
    allow(worker, "required = true" if is_required else "")
    check = CheckData(with_counts=True).request(round=0, attempt=1, seed=1)
    check = check if is_required else CheckData().request(round=0, attempt=1, seed=1, privacy=privacy_terms(asked()))
    for row, line in [(17, f"p,{MARKER},1"), (23, "p,,1"), (31, f"p,50.0,{MARKER}")]:
        change_row(worker, row, line)
        failure = worker.answer(asked(), initial_arrays(worker.task, 1)).failure
        assert (failure is None) == is_required  # such a site does not even show that a row is invalid
        said.add((failure, *worker.answer(check, None).report["refused"]))
        change_row(worker, row, "p,50.0,1")
    assert len(said) == 1


def test_a_centre_refuses_to_add_the_noise_itself(tmp_path):
    with pytest.raises(ConfigError, match='"central" is for fl sim only'):
        journals.validate_config(config(mode="central"), tmp_path)


# ---- queries ----


def measured(directory, sites, what):
    run(directory, sites, what)
    return json.loads((directory / "measured.json").read_text())


@pytest.mark.parametrize(
    ("mode", "protects", "changes"),
    [("distributed", "record", {}), ("local", "record", {"scale": {}}), ("distributed", "patient", {"group": "who"})],
)
def test_columns_are_described_with_noise_and_charged_to_the_ledger(tmp_path, monkeypatch, mode, protects, changes):
    random = np.random.default_rng(1)
    monkeypatch.setattr(PrivateSite, "_random", lambda *_: random.bytes(32))
    table = {**TABLE, **changes}
    sites = hospitals(tmp_path, table)
    allow(sites.workers["site-1"], "required = true")
    what = config(
        mode=mode,
        task=table,
        privacy={"epsilon": 4, "mode": mode, "protects": protects},
        measure={"question": "statistics"},
    )
    found, again = (measured(tmp_path / name, sites, what) for name in ("run", "again"))
    age, ill = found["columns"]
    assert found["rows"] == (2400 if protects == "record" else 800)
    assert [age["mean"], age["quantiles"]["0.5"], age["deviation"]] == pytest.approx([60, 60, 10], abs=2)
    assert ill["values"]["1"] == pytest.approx(found["rows"] / 2, rel=0.1)
    assert found["columns"] != again["columns"]
    assert found["privacy"].startswith("ε ≤ 1 ")
    assert sites.ledger("site-1").read().rho == pytest.approx(2 * terms_of(what).cost.each)


@pytest.mark.parametrize("protects", ["record", "patient"])
@pytest.mark.parametrize("line", ["p0,50.0,1", "p0,,0", "p0,1e30,1", "p0,-3.3,7"])
def test_any_row_changes_the_statistics_by_at_most_1(tmp_path, protects, line):
    rows = 1 if protects == "record" else 3
    worker = hospitals(tmp_path, {**TABLE, "group": "who"}, rows).workers["site-1"]
    for row in range(rows):
        change_row(worker, row, line)
    question = NoisedStatistics(columns=worker.task.survey(worker.site).columns, scale=TABLE["scale"])
    vector, number, _ = question.bounded(worker.task, worker.site, CPU, None, protects, 0)
    assert number == 1
    assert 0.8 < np.linalg.norm(vector) <= 1


@pytest.mark.parametrize("mode", ["distributed", "local"])
def test_evaluation_errors_are_within_the_reported_noise(tmp_path, mode):
    """Six standard deviations: a false alarm in 1e8 runs."""
    sites = hospitals(tmp_path)
    run(tmp_path / "trained", sites, config(1, mode=mode, task=TABLE))
    files = [model_path(tmp_path / "trained", number) for number in (0, 1)]
    what = config(mode=mode, task=TABLE, measure={"question": "evaluation", "models": list(map(str, files))})
    found = measured(tmp_path / "run", sites, what)["models"][1]
    with ArrayFile(files[1]) as model:
        exact = [
            evaluate(it.task, model.arrays(), it.task.evaluation_data(it.site), CPU) for it in private_sites(sites)
        ]
    assert found["rows"] == sum(it.num_examples for it in exact)
    assert found["noise"]["accuracy"] < 0.04
    for name, exact_name in (("clipped_loss", "loss"), ("accuracy", "accuracy")):
        mean = sum(it.metrics[exact_name] * it.num_examples for it in exact) / found["rows"]
        assert abs(found["metrics"][name] - mean) < 6 * found["noise"][name]
    assert [it.answers for it in sites.ledger("site-1").read().runs.values()] == [1, 2]
