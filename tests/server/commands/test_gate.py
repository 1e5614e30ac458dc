"""Promotion gates: which thresholds pass and fail, with stubbed evaluation results."""

import time

import pytest

from fl.errors import ConfigError, RefusedError
from server.client import Client
from server.commands import data_client
from server.commands.model import model_client
from server.commands.model import model_gate as gate
from tests.support import control_planes, seeds


def a_result(accuracy: float | None, **sites: float) -> dict:
    """Return an evaluation result for one model."""
    each = {site: {"rows": 50, "metrics": {"accuracy": value}} for site, value in sites.items()}
    return {"model": "ab", "rows": 100, "metrics": {"accuracy": accuracy}, "sites": each}


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    folder = tmp_path_factory.mktemp("centre")
    made = control_planes.create(folder)
    seeds.fill(made.store, folder / "home/models", time.time(), seeds.Size(sites=6, rounds=5, cohort=4))
    with Client("https://fl.example.org", control_planes.LOCAL_TOKEN, transport=made.client()._transport) as client:
        yield client
    made.store.close()


@pytest.fixture
def answers(monkeypatch):
    """The evaluation results of the queried models, in order."""
    models = [a_result(0.9, oslo=0.8, lyon=1.0), a_result(0.88, oslo=0.9, lyon=0.86)]

    def run_query(client, config, *, project):
        return {"rows": 100, "models": models[: len(config.measure.models)]}

    monkeypatch.setattr(data_client, "run_query", run_query)
    return models


@pytest.fixture
def read(tmp_path):
    def made(text: str) -> gate.Gate:
        (tmp_path / "gate.toml").write_text(text)
        return gate.read(tmp_path / "gate.toml")

    return made


def plain_model(client) -> str:
    """A model whose run had no secure aggregation."""
    return next(str(model.number) for model in client.models() if not client.run(model.run).is_secure)


def test_each_threshold_is_checked_in_its_scope(client, answers, read):
    wanted = read(
        "secagg = false\n"
        "[sites.accuracy]\nat_least = 0.9\n[worst_site.accuracy]\nat_least = 0.81\n[against.accuracy]\nat_least = 0\n"
    )
    model = plain_model(client)
    other = next(str(one.number) for one in client.models() if str(one.number) != model)
    verdicts = gate.check_gate(client, model, wanted, against=other)
    assert [(verdict.where, verdict.holds) for verdict in verdicts] == [
        ("sites", True),
        ("worst_site", False),
        ("against", True),
    ]
    assert verdicts[1].words == "0.8000, oslo"
    assert verdicts[2].found == pytest.approx(0.02)
    with pytest.raises(RefusedError, match="does not pass: 1 of 3 checks failed"):
        gate.enforce(verdicts, model, as_json=False)


def test_a_metric_that_is_not_finite_passes_no_gate(client, answers, read):
    answers[0] = a_result(None)
    (verdict,) = gate.check_gate(client, plain_model(client), read("[sites.accuracy]\nat_most = 1\n"), against=None)
    assert (verdict.holds, verdict.words) == (False, "not finite")


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("[votes]\nat_least = 75.0\n", "votes.at_least is 75.0, must be at most 1"),
        ("", "sets no threshold"),
        ("[site.accuracy]\nat_least = 1\n", "unknown key site"),
        ("[sites]\naccuracy = 0.9\n", "sites.accuracy is 0.9, must be a table"),
        ("[sites.accuracy]\nleast = 0.9\n", "unknown key sites.accuracy.least"),
        ("[sites.accuracy]\n", "neither at_least nor at_most"),
    ],
)
def test_an_empty_or_invalid_gate_is_refused(read, text, words):
    with pytest.raises(ConfigError, match=words):
        read(text)


@pytest.mark.parametrize(("wanted", "holds"), [("0.5", True), ("0.6", False), ("2", True), ("3", False)])
def test_a_missing_vote_counts_as_no(client, read, monkeypatch, wanted, holds):
    found = {"yes": 2, "sites": ["berlin", "lyon", "oslo"], "without": {"rome": "did not answer"}}
    monkeypatch.setattr(data_client, "run_query", lambda client, config, *, project: found)
    (verdict,) = gate.check_gate(client, plain_model(client), read(f"[votes]\nat_least = {wanted}\n"), against=None)
    assert (verdict.holds, verdict.words) == (holds, "2 of 4, 1 without a vote")


def test_the_worst_tenth_is_shown_for_many_sites(client, capsys):
    one = a_result(0.5, **{f"site-{number}": number / 100 for number in range(30, 0, -1)})
    found = {"models": [one], "secure": False, "rows": 100, "sites": list(one["sites"]), "without": {}}
    model_client.show([client.model(plain_model(client))], found)
    assert capsys.readouterr().out.split()[-5:] == ["accuracy", "0.5000", "0.0200", "0.0100,", "site-1"]
