"""Drift detection: its index, its baselines, and its error rates in a seeded simulation."""

import json

import numpy as np
import pytest
from scipy.stats import entropy

from fl.predict.manifest import Input, Manifest
from fl.serving import drift


class Site:
    """One collector and the monitor, connected through ``bins.json`` and JSON as they are at a site."""

    def __init__(self, directory, *inputs):
        self.directory, self.monitor = directory, drift.Monitor()
        self.start(1, *inputs)

    def start(self, version, *inputs):
        self.version = version
        self.collector = drift.Collector(Manifest(task="tabular", inputs=inputs), version, self.directory)

    def send(self, outputs=None, **columns):
        count = len(next(iter(columns.values())))
        self.collector.observe(columns, outputs or {"value": np.zeros(count)})
        return self.poll()

    def poll(self):
        self.monitor.update(self.version, json.loads(json.dumps(self.collector.snapshot(), allow_nan=False)))
        (self.directory / drift.BINS_FILE).write_text(self.monitor.bins())
        return self.monitor.drifted(self.version)


def number(name):
    return Input(name=name, kind="number")


def test_the_index_is_the_symmetric_kullback_leibler_divergence():
    baseline, window = np.array([100, 250, 150, 0]), np.array([180, 200, 110, 10])
    expected = entropy(baseline + 0.5, window + 0.5) + entropy(window + 0.5, baseline + 0.5)
    assert drift.psi(baseline, window) == pytest.approx(expected)


def test_the_bins_are_the_deciles_of_the_first_500_rows_and_later_rows_are_not_lost(tmp_path):
    site, random = Site(tmp_path, number("ph")), np.random.default_rng(1)
    first = random.normal(7.4, 0.03, 500)
    site.collector.observe({"ph": first}, {"value": np.zeros(500)})
    assert site.send(ph=first + 0.03) == ()
    feature = next(iter(site.monitor.features.values()))
    assert feature.edges == pytest.approx(np.quantile(first, np.arange(1, 10) / 10, method="higher"), abs=2e-4)
    assert feature.baseline[:10] == pytest.approx([50] * 10, abs=2)
    assert site.poll() == ("ph",)
    assert site.poll() == ("ph",)
    assert site.send(ph=first[:499]) == ("ph",)
    assert site.send(ph=first[499:]) == ()


@pytest.mark.parametrize(("earlier", "rows"), [(0, 501), (0, 1500), (0, 10_000), (300, 1500), (499, 1500)])
def test_a_sorted_batch_is_not_drift(tmp_path, earlier, rows):
    site, random = Site(tmp_path, number("age")), np.random.default_rng(3)
    batch = np.sort(random.normal(60, 15, rows))
    if earlier:
        site.send(age=random.normal(60, 15, earlier))
    assert (site.send(age=batch), site.poll(), site.send(age=batch)) == ((), (), ())
    assert site.send(age=random.normal(60, 15, 500)) == ()
    assert site.send(age=batch + 20) == ("age",)


def test_a_date_drifts_when_it_is_missing_or_goes_back_but_not_when_it_advances(tmp_path):
    site, random = Site(tmp_path, Input(name="admitted", kind="date", origin="2026-01-01")), np.random.default_rng(4)
    months = [30 * month + np.sort(random.integers(0, 30, 500)).astype(float) for month in range(24)]
    assert {site.send(admitted=days) for days in months} == {()}
    is_faulty = random.random(500) < 0.2
    assert site.send(admitted=np.where(is_faulty, np.nan, months[-1])) == ("admitted",)
    assert site.send(admitted=months[-1]) == ()
    assert site.send(admitted=np.where(is_faulty, -20_454, months[-1])) == ("admitted",)  # 1970-01-01


def test_a_score_that_follows_an_advancing_date_drifts_only_together_with_an_input(tmp_path):
    site, x = Site(tmp_path, Input(name="day", kind="date", origin="2026-01-01"), number("x")), np.arange(500.0)
    for day in (0.0, 0.0, 900.0):
        assert site.send({"value": x + day}, day=np.full(500, day), x=x) == ()
    assert site.send({"value": x + 900}, day=np.full(500, 900.0), x=x + 900) == ("x", "score")


def test_a_sample_does_not_reveal_which_values_belong_to_one_row(tmp_path):
    site = Site(tmp_path, number("x"))
    site.send(x=np.array([3.0, np.nan, 1.0, 2.0]))
    found = next(iter(site.collector.snapshot()["features"].values()))
    assert (found["values"], found["rows"]) == ("1.0 2.0 3.0", 4)


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ([0.0] * 10, [0.0] * 8 + [1.0] * 2),  # a constant
        ([5.0] * 10, [5.0] * 8 + [4.0] * 2),
        ([0.0] * 19 + [1.0], [0.0] * 7 + [1.0] * 3),  # a rare flag
        (range(10), [*range(7), np.nan, np.nan, np.nan]),
        ([np.nan] * 10, range(10)),
        ([-1.7e308, 1.797693e308], [0.0]),
    ],
)
def test_flags_constants_and_missing_values_drift_too(tmp_path, before, after):
    site = Site(tmp_path, number("x"))
    before, after = (np.resize(np.array(values, float), 500) for values in (before, after))
    assert (site.send(x=before), site.send(x=before), site.send(x=after)) == ((), (), ("x",))


def test_images_texts_and_the_predicted_class_are_monitored(tmp_path):
    site = Site(tmp_path, Input(name="scan", kind="image", shape=(3, 4, 4)), Input(name="note", kind="text"))
    random = np.random.default_rng(2)

    def send(brightness=200, tokens=8, alpha=(1, 1, 1)):
        return site.send(
            {"probabilities": random.dirichlet(alpha, 500)},
            scan=random.integers(0, brightness, (500, 3, 4, 4), np.uint8),
            attention_mask=np.arange(20) < random.integers(1, tokens, (500, 1)),
        )

    assert (send(), send()) == ((), ())
    assert (send(brightness=230), send(tokens=16), send(alpha=(1, 1, 3))) == (("scan",), ("note",), ("score",))


def test_a_new_version_keeps_the_baselines_of_the_inputs_that_it_encodes_alike(tmp_path):
    days, wards = np.arange(500.0), np.resize([0.0, 0.0, 1.0], 500)
    born, ward = {"name": "born", "kind": "date"}, {"name": "ward", "kind": "category"}
    site = Site(tmp_path, Input(**born, origin="1970-01-01"), Input(**ward, values=("a", "b")))
    site.send(born=days, ward=wards)
    site.start(2, Input(**born, origin="1971-01-01"), Input(**ward, values=("b", "a")))
    assert site.send(born=days - 365, ward=1 - wards) == ()
    assert [feature.psi for feature in site.monitor.of_version(2).values()] == [0, None, None]
    site.monitor.retain([2])
    assert len(site.monitor.features) == 3


def simulate(directory, seed, sites, windows, draw):
    """Return, for each site and window, the drifted features. Every site has its own baseline."""
    random, results = np.random.default_rng(seed), []
    for _ in range(sites):
        (directory / drift.BINS_FILE).unlink(missing_ok=True)
        baseline = draw(random, is_baseline=True)
        site = Site(directory, *map(number, baseline))
        site.send(**baseline)
        results += [site.send(**draw(random, is_baseline=False)) for _ in range(windows)]
    return results


@pytest.mark.extended
def test_twenty_stable_features_of_mixed_kinds_raise_almost_no_false_alarm(tmp_path):
    def draw(random, is_baseline):
        kinds = {
            "normal": lambda: random.normal(size=500),
            "skewed": lambda: np.where(random.random(500) < 0.2, np.nan, random.lognormal(size=500)),
            "count": lambda: random.poisson(2, 500),
            "flag": lambda: random.random(500) < 0.03,
            "category": lambda: random.integers(0, 80, 500),
        }
        return {f"{kind}{n}": values().astype(float) for kind, values in kinds.items() for n in range(4)}

    results = simulate(tmp_path, 1, sites=100, windows=5, draw=draw)
    # 500 × PSI / 2 is about χ² with 10 degrees of freedom, so a window of 20 features has an alarm with p < 1e-5.
    assert sum(map(bool, results)) == 0


@pytest.mark.extended
@pytest.mark.parametrize(("shift", "low", "high"), [(0.2, 0.0, 0.02), (0.5, 0.8, 0.95), (1.0, 1.0, 1.0)])
def test_the_detection_rate_of_a_shift_in_standard_deviations(tmp_path, shift, low, high):
    def draw(random, is_baseline):
        return {"x": random.normal(0 if is_baseline else shift, size=500)}

    results = simulate(tmp_path, 2, sites=400, windows=1, draw=draw)
    assert low <= np.mean([found == ("x",) for found in results]) <= high
