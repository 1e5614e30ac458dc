"""Verdicts on results that are written by hand: ties, and missing sites."""

from types import SimpleNamespace

import numpy as np
import pytest

from fl.aggregation import data_checks
from fl.errors import ConfigError
from fl.metrics.operating_point import OperatingPoint
from fl.metrics.thresholds import Bound
from fl.runfile import RunConfig
from server.gates import preflight
from server.gates.verdicts import Verdict, _with_value, describe_failures, judge
from server.settings.gate import Gate

ROW = SimpleNamespace(app=None, metrics={}, operating_point=None)


def entry(value, name="accuracy", **sites):
    return {"rows": 100, "metrics": {name: value}, "sites": {site: entry(one, name) for site, one in sites.items()}}


def verdict(gate, *models, **found):
    found = {"rows": 100, "models": list(models), "sites": list(models[0]["sites"]), "without": {}} | found
    (only,) = judge(Gate.from_dict(gate), ROW, {"evaluation": found})
    return only


@pytest.mark.parametrize("precision", [np.float32, np.float64])
def test_a_tie_passes_and_one_example_in_a_million_less_does_not(precision):
    for correct in range(1, 100, 3):
        old, new, less = (entry(float(precision(count / 100))) for count in (correct, correct + 1, correct + 0.9999))
        assert verdict({"sites": {"accuracy": {"at_least": correct / 100, "at_most": correct / 100}}}, old).holds
        assert verdict({"against": {"accuracy": {"at_least": 0.01, "at_most": 0.01}}}, new, old).holds
        missed = verdict({"against": {"accuracy": {"at_least": 0.01}}}, less, old)
        assert (missed.holds, float(missed.words) < 0.01) == (False, True)


def test_the_centres_accuracy_does_not_vouch_for_a_model_with_a_threshold():
    metrics = {"centre": {"accuracy": 0.9, "auroc": 0.9}}
    row = SimpleNamespace(app=None, metrics=metrics, operating_point=OperatingPoint(threshold=-2.0))
    gate = Gate.from_dict({"centre": {name: {"at_least": 0.8} for name in metrics["centre"]}})
    assert {it.metric: it.holds for it in judge(gate, row, {})} == {"accuracy": False, "auroc": True}


def test_rounding_does_not_hide_a_tiny_threshold_or_a_tiny_metric():
    assert not verdict({"against": {"accuracy": {"at_least": 1e-9}}}, entry(0.9), entry(0.9)).holds
    assert not verdict({"against": {"mae": {"at_most": 0}}}, entry(2e-12, "mae"), entry(1e-12, "mae")).holds


@pytest.mark.parametrize(
    ("table", "min_sites", "holds"),
    [
        ("worst_site", None, False),
        ("worst_site", 2, True),
        ("worst_site", 0.7, False),
        ("sites", None, True),
        ("against", 1.0, False),
    ],
)
@pytest.mark.parametrize("cause", ["is not online", "has no column age", "has no evaluation example"])
def test_a_verdict_names_a_missing_site_and_needs_min_sites(table, min_sites, holds, cause):
    model, without = entry(0.9, a=0.9, b=0.9), {"other-project": "refused"}
    if "column" in cause:
        without["c"] = cause
    elif "example" in cause:
        model["sites"]["c"] = {"rows": 0, "metrics": {}}
    gate = {table: {"accuracy": {"at_least": 0}}} | ({"min_sites": min_sites} if min_sites else {})
    found = verdict(gate, model, model, selected=["a", "b", "c"], without=without)
    assert (found.holds, found.missing_sites) == (holds, ("c",))
    assert found.warnings == (f"the verdict covers 2 of 3 sites, without c; c: {cause}",)
    assert describe_failures([found]).endswith("the verdict lacks c") != holds


def test_a_site_where_the_metric_is_undefined_is_missing_only_for_worst_site():
    model, bound = entry(0.9, "auroc", a=0.9, b=None), {"auroc": {"at_least": 0.8}}
    model["sites"]["b"]["undefined"] = {"auroc": "the evaluation set has no positive case"}
    worst, pooled = verdict({"worst_site": bound}, model), verdict({"sites": bound}, model)
    assert (worst.holds, worst.missing_sites, pooled.holds, pooled.missing_sites) == (False, ("b",), True, ())


@pytest.mark.parametrize(
    ("present", "quorum", "more", "holds"),
    [
        ("a", 0.5, {}, False),
        ("ab", 0.5, {}, True),
        ("abc", 1.0, {}, False),
        ("abcd", 9, {}, True),
        ("a", 0.5, {"min_sites": 1}, True),
    ],
)
def test_pooled_metrics_need_the_quorum_of_the_run(present, quorum, more, holds):
    found = {"rows": 100, "models": [entry(0.9)], "sites": list(present), "without": {}, "selected": list("abcd")}
    gate = Gate.from_dict({"sites": {"accuracy": {"at_least": 0}}} | more)
    assert judge(gate, ROW, {"evaluation": found}, quorum=quorum)[0].holds == holds


@pytest.mark.parametrize(("sites", "worst"), [({"a": 0.7, "b": 1.0}, "a"), ({"a": 1.0, "b": 1.3}, "b")])
def test_a_site_beyond_either_end_of_a_bound_is_the_worst(sites, worst):
    found = verdict({"worst_site": {"slope": {"at_least": 0.8, "at_most": 1.2}}}, entry(1.0, "slope", **sites))
    assert (found.holds, found.found) == (False, sites[worst])


def test_the_bound_says_which_site_is_worst():
    found = verdict({"worst_site": {"regret": {"at_most": 2}}}, entry(2, "regret", a=1, b=3))
    assert (found.holds, found.words) == (False, "3.0000, b")


@pytest.mark.parametrize(("more", "holds"), [({}, False), ({"min_sites": 2}, True), ({"min_sites": 3}, False)])
def test_a_vote_is_not_unanimous_without_an_offline_site(more, holds):
    vote = {"yes": 2, "sites": ["a", "b"], "without": {}, "selected": ["a", "b", "c"]}
    (found,) = judge(Gate.from_dict({"votes": {"at_least": 1.0}} | more), ROW, {"vote": vote})
    assert (found.holds, found.missing_sites) == (holds, ("c",))


@pytest.mark.parametrize(("table", "value"), [("sites", 0), ("sites", 1.5), ("sites", True), ("centre", 2)])
def test_an_invalid_or_useless_min_sites_is_refused(table, value):
    with pytest.raises(ConfigError, match="min_sites"):
        Gate.from_dict({table: {"loss": {"at_most": 1}}, "min_sites": value})


@pytest.mark.parametrize(
    ("table", "examples", "count"),
    [
        ("sites", 400, 1),
        ("sites", 10**6, 0),
        ("sites", None, 0),
        ("centre", 400, 0),
        ("against", 400, 0),
        ("worst_site", 10**6, 1),
    ],
)
def test_a_private_gate_without_a_baseline_warns_only_of_thresholds_that_it_cannot_judge(table, examples, count):
    config = RunConfig.from_dict({"task": {"name": "digits"}, "privacy": {"epsilon": 1.0, "mode": "local"}})
    gate = Gate.from_dict({table: {"accuracy": {"at_least": 0.8}}})
    assert len(list(preflight.warnings(gate, config, sites=3, examples=examples, compares=False))) == count


@pytest.mark.parametrize(("value", "warnings"), [(1.95, 1), (1.96, 0), (-1.95, 1), (-1.96, 0)])
def test_a_verdict_warns_only_inside_the_95_percent_interval_of_the_noise(value, warnings):
    failed = Verdict(where="sites", metric="loss", wanted="", found=None, holds=False, words="")
    assert len(_with_value(failed, Bound(at_most=0.0), value, noise=1.0).warnings) == warnings


@pytest.mark.parametrize(
    ("difference", "holds", "words"),
    [
        ({"value": 0.02, "lower": 0.005, "upper": 0.035}, True, "(0.0050 to 0.0350)"),
        ({"value": 0.02, "lower": -0.01, "upper": 0.05}, False, "(-0.0100 to 0.0500)"),
        (None, False, "without an interval (oslo refuses)"),
    ],
)
def test_a_gate_can_require_the_whole_interval_of_a_difference(difference, holds, words):
    intervals = {"units": {"count": 100}, "differences": {"accuracy": difference}}
    found = {"intervals": intervals if difference else {"cause": "oslo refuses"}}
    models = entry(0.92), entry(0.9)
    assert verdict({"against": {"accuracy": {"at_least": 0}}}, *models, **found).holds
    strict = verdict({"against": {"accuracy": {"at_least": 0, "interval": True}}}, *models, **found)
    assert (strict.holds, strict.words.endswith(words)) == (holds, True)


def test_only_pooled_metrics_can_require_an_interval():
    with pytest.raises(ConfigError, match="only pooled metrics have intervals"):
        Gate.from_dict({"worst_site": {"accuracy": {"at_least": 0, "interval": True}}})


@pytest.mark.parametrize(
    ("trained_on", "is_assumed", "holds"), [([], None, False), ([], True, True), (["position:1"], True, False)]
)
def test_only_an_unknown_change_of_the_data_can_be_assumed_away(trained_on, is_assumed, holds):
    warning = data_checks.split_warning("a", "position:2", "hash", data_checks.Lineage({"a": trained_on}), ())
    found = {"rows": 100, "models": [entry(0.9)], "sites": ["a"], "without": {}, "warnings": [warning]}
    more = {"assume_unchanged_data": True} if is_assumed else {}
    gate = Gate.from_dict({"sites": {"accuracy": {"at_least": 0}}} | more)
    assert judge(gate, ROW, {"evaluation": found}, quorum=1)[0].holds == holds
