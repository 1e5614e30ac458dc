"""Wilson's intervals for proportions, and paired intervals only for values in a fixed order."""

import functools
from pathlib import Path

import numpy as np
import pytest
from statsmodels.stats.proportion import proportion_confint

from fl.metrics import estimates as estimates_module
from fl.queries import intervals as queries
from fl.tasks import Site
from fl.tasks.interface.state import SiteState
from fl.tasks.script.evaluation import result_of
from fl.tasks.script.messages import Message
from fl.workflows import interval_step
from tests.support.habits import Plain


def second_pass(monkeypatch, arrays_of, asked, site, **options):
    """Return the first pass of a script that returns ``arrays_of()`` at one site, and the sums for its intervals."""

    def evaluate(*_, **__):
        return result_of(Message({"metrics": {}, "site_means": []}, arrays_of()), asked)

    monkeypatch.setattr(queries.SquaredInfluences, "evaluate", evaluate)
    result = evaluate()
    found = {"metrics": result.metrics, "rows": result.num_examples}
    model = interval_step.Evaluated(file=Path(), result=found, asked=asked, sums=result.sums)
    query = queries.SquaredInfluences(metrics=tuple(result.metrics), asked=asked, totals=dict(model.totals), **options)
    return model, query.read(query.answer(Plain(), site, None, None))


def estimates(monkeypatch, arrays):
    asked = ("sensitivity", "specificity")
    return interval_step._of_model(*second_pass(monkeypatch, lambda: arrays, asked, Site("a"), model=""))


LABELS = np.repeat([0, 1], [282, 58])
LOGITS = np.repeat([-1.0, 1.0], [335, 5])


def test_rows_have_wilsons_interval(monkeypatch):
    own = {"above/found": (LOGITS > 0) * 1.0, "below/found": LABELS * 1.0}
    found = estimates(monkeypatch, {"labels": LABELS, "logits": LOGITS, **own})
    counts = {"sensitivity": (5, 58), "specificity": (282, 282), "accuracy": (287, 340), "found": (5, 58)}
    for name, (hits, cases) in counts.items():
        assert (found[name].lower, found[name].upper) == pytest.approx(proportion_confint(hits, cases, method="wilson"))


def test_copies_of_a_patients_row_do_not_narrow_the_interval(monkeypatch):
    columns = {"labels": LABELS, "logits": LOGITS, "above/patients": np.arange(340)}
    found = estimates(monkeypatch, {name: np.repeat(values, 10) for name, values in columns.items()})
    for name, (hits, cases) in {"sensitivity": (5, 58), "specificity": (282, 282)}.items():
        assert (found[name].lower, found[name].upper) == pytest.approx(proportion_confint(hits, cases, method="wilson"))


@pytest.mark.parametrize("is_shuffled", [False, True])
def test_two_models_are_paired_only_in_a_fixed_order(monkeypatch, is_shuffled):
    random = np.random.default_rng(1)
    first = random.exponential(size=200)
    second = first + random.normal(0, 0.1, 200)
    site = Site("a", state=SiteState(read_result=lambda name: site.state.results.get(name)))

    def arrays_of(errors):
        return {"above/error": random.permutation(errors) if is_shuffled else errors}

    passes = [
        second_pass(monkeypatch, functools.partial(arrays_of, first), (), site, model="a", is_kept=True),
        second_pass(monkeypatch, functools.partial(arrays_of, second), (), site, model="b", other="a"),
    ]
    difference = interval_step._differences(*zip(*passes, strict=True))["error"]
    assert difference.value == pytest.approx((first - second).mean())
    assert difference.cause == (estimates_module.VARYING_ORDER if is_shuffled else "")
    assert difference.standard_error == (
        None if is_shuffled else pytest.approx((first - second).std(ddof=1) / 200**0.5)
    )
