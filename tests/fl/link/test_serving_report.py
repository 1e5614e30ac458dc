import json

import pytest

from fl.link import report, serving_report
from fl.link.serving_report import ServedModel

MODEL = {"project": "default", "alias": "production"}


def parsed(entries):
    return report.from_json(json.dumps({"serving": entries})).serving


def test_served_models_survive_the_report_and_an_older_site_has_none():
    models = (ServedModel(**MODEL, active=2, latest=2, state="active", requests=5, p95_ms=1.5, drift=("crp",)),)
    assert report.from_json(report.SiteReport(serving=models).to_json()).serving == models
    assert report.from_json("{}").serving is None


def test_a_newer_sites_keys_and_states_are_ignored():
    assert parsed([{**MODEL, "state": "paused", "replicas": 3}]) == (ServedModel(**MODEL),)


def test_texts_are_printable_and_the_largest_list_takes_a_third_of_a_report():
    long = {"project": "p" * 63, "reason": "\x1b[2J\n" + "x" * 1000, "drift": ["y" * 100] * 20}
    models = parsed([{**long, "alias": f"{'a' * 61}{number:02}"} for number in range(serving_report.MAX_MODELS)])
    assert models[0].reason.startswith(" [2J x")
    assert len(report.SiteReport(serving=models).to_json()) < report.MAX_REPORT_BYTES / 3


@pytest.mark.parametrize(
    "change",
    [
        {"alias": "<b>"},
        {"project": None},
        {"active": -1},
        {"active": 2**31},
        {"latest": True},
        {"previous": 1.5},
        {"since_s": 1e300},
        {"p95_ms": float("nan")},
        {"requests": 2**63},
        {"has_traffic": "yes"},
        {"state": ["active"]},
        {"drift": "crp"},
        {"drift": [1]},
    ],
    ids=str,
)
def test_an_invalid_value_is_refused_by_its_name(change):
    with pytest.raises(ValueError, match=f"serving.{next(iter(change))}"):
        parsed([MODEL | change])


@pytest.mark.parametrize("entries", ["x", [1], [MODEL] * 2, [{**MODEL, "alias": f"a{number}"} for number in range(17)]])
def test_an_invalid_list_is_refused(entries):
    with pytest.raises(ValueError, match="serv"):
        parsed(entries)
