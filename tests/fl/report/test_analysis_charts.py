"""The geometry of forest plots and survival curves, and the HTML that draws them."""

import functools
import itertools
import math
import re

import numpy as np
import pytest

from fl.analyses.kaplan_meier import KaplanMeier
from fl.report.analysis import analysis_charts
from fl.report.render import page
from tests.support import analyses
from tests.support import analysis_results as results
from tests.support.analysis_results import HOSTILE, term
from tests.support.html_page import Page


@functools.cache
def _macros():
    return page.environment().get_template("analysis.html").module


def html_of(found):
    return str(_macros().analysis_result(found))


def corners(shape):
    return [tuple(map(float, pair)) for pair in re.findall(r"([\d.]+) ([\d.]+)", shape.path)]


def test_ratios_lie_on_a_logarithmic_axis_with_the_reference_line_at_one():
    terms = [term("half", math.log(0.5), 0.3), term("double", math.log(2), 0.3), term("five", math.log(5), 0.3)]
    plot = analysis_charts.forest(results.regression(*terms))
    ticks = {tick.label: tick.at for tick in plot.ticks}
    assert [row.at for row in plot.rows] == [ticks["0.5"], ticks["2"], ticks["5"]]
    assert plot.reference == ticks["1"] == pytest.approx((ticks["0.5"] + ticks["2"]) / 2, abs=0.1)
    assert all(row.span[0] < row.at < row.span[1] and not row.arrows for row in plot.rows)


def test_other_coefficients_lie_on_a_linear_axis_with_the_reference_line_at_zero():
    terms = [term("a", 2e-9, 1e-10, has_ratio=False), term("b", -1e-9, 1e-10, has_ratio=False)]
    plot = analysis_charts.forest(results.regression(*terms, ratio=""))
    ticks = {tick.label: tick.at for tick in plot.ticks}
    assert [plot.reference, *(row.at for row in plot.rows)] == [ticks["0"], ticks["2e-09"], ticks["-1e-09"]]


def test_a_reference_level_is_marked_and_the_intercept_and_aliased_terms_are_not_drawn():
    plot = analysis_charts.forest(results.regression())
    assert [row.label for row in plot.rows] == ["sex", "cp[1]", "cp[2]", "copy"]
    reference, aliased = plot.rows[1], plot.rows[3]
    assert (reference.at, reference.is_reference, reference.text) == (plot.reference, True, "reference")
    assert (aliased.at, aliased.span, aliased.text) == (None, None, "aliased")
    assert analysis_charts.forest(results.regression(term("(Intercept)", 1.0, 0.1))) is None


def test_extreme_intervals_end_in_arrows_and_leave_the_others_readable():
    tiny, huge, negative, wide, usual = analysis_charts.forest(results.extreme_regression()).rows
    assert [row.arrows for row in (tiny, huge, negative, wide, usual)] == [(), (1,), (-1,), (-1, 1), ()]
    assert (huge.at, huge.span, wide.span) == (None, (96, 96), (4, 96))
    assert usual.span[1] - usual.span[0] > 10


@pytest.mark.parametrize("ratio", ["odds ratio", ""])
def test_a_plot_of_any_magnitude_stays_within_its_box_and_has_distinct_ticks(ratio):
    for size in (0.0, 1e-300, 1e-15, 1e-9, -0.01, 0.4, 3.0, -50.0, 1e9, 1e300):
        for std_error in (None, abs(size) / 100, abs(size) * 100):
            found = results.regression(term("x", size, std_error, has_ratio=bool(ratio)), ratio=ratio)
            plot = analysis_charts.forest(found)
            assert all(0 <= at <= 100 for at in (*plot.rows[0].span, plot.reference, *(t.at for t in plot.ticks)))
            assert 1 <= len({tick.label for tick in plot.ticks}) == len(plot.ticks) <= 8


def test_all_of_two_hundred_terms_are_drawn_and_listed():
    html = html_of(results.regression(*(term(f"x{i}", i / 200, 0.1) for i in range(200))))
    assert (html.count('class="estimate"'), html.count('<th scope="row"')) == (200, 200)


def test_a_survival_curve_is_a_step_function_from_one_inside_its_band():
    (plot,) = analysis_charts.survival(results.curves(["all"], times=10))
    band, line = plot.chart.shapes
    y, points = {tick.label: tick.at for tick in plot.chart.y_ticks}, corners(line)
    assert (points[0], points[-1][1]) == ((plot.chart.x_ticks[0].at, y["1.00"]), y["0.50"])
    assert points[1][1] == y["1.00"]  # horizontal until the first event
    assert all(a[0] == b[0] or a[1] == b[1] for a, b in itertools.pairwise(points))
    upper, lower = corners(band)[: len(points)], corners(band)[len(points) :][::-1]
    assert all(top[1] <= point[1] <= bottom[1] for top, point, bottom in zip(upper, points, lower, strict=True))


@pytest.mark.parametrize("min_cell", [1, 5])
def test_numbers_at_risk_are_those_of_the_rows_or_are_marked_as_upper_bounds(min_cell):
    rng = np.random.default_rng(1)
    times, events = np.ceil(rng.exponential(20, 300)), rng.random(300) < 0.6
    task = KaplanMeier(time="t", event="e", step=1, until=60)
    estimates, _ = analyses.fit(task, analyses.divide({"t": times, "e": events}, [100, 200]), min_cell=min_cell)
    (plot,) = analysis_charts.survival(results.result(**estimates.to_dict()))
    counts, expected = plot.at_risk[0][2], [int((times >= time).sum()) for time in plot.times]
    if min_cell == 1:
        assert counts == tuple(map(str, expected))
    else:
        assert counts[0] == "300"
        assert all(text[0] == "≤" and int(text[1:]) >= n for text, n in zip(counts[1:], expected[1:], strict=True))


def test_the_size_of_the_curves_does_not_grow_with_the_number_of_intervals():
    sizes = [len(html_of(results.curves(times=times))) for times in (1000, 10_000)]
    assert sizes[1] < 1.1 * sizes[0] < 150_000


def test_many_groups_get_further_charts_and_private_curves_no_band():
    plots = analysis_charts.survival(results.curves([f"g{i}" for i in range(30)], times=2))
    assert [len({key for key, _ in plot.chart.legend}) for plot in plots] == [6] * 4
    assert plots[-1].chart.note == "The first 24 of 30 groups are drawn."
    found = results.curves()
    found["tables"]["survival"] = [row | {"lower": None, "upper": None} for row in found["tables"]["survival"]]
    (plot,) = analysis_charts.survival(found)
    assert ([shape.kind for shape in plot.chart.shapes], "CI" in plot.chart.title) == (["line", "line"], False)


def test_importance_bars_are_proportional_and_limited():
    first, _, last = analysis_charts.importance(results.trees()).rows
    assert first.span[1] - first.span[0] == pytest.approx(3 * (last.span[1] - last.span[0]), rel=0.01)
    plot = analysis_charts.importance(results.trees([f"x{i}" for i in range(500)]))
    assert (len(plot.rows), plot.note) == (30, "The 30 most important of 500 columns.")


def test_hostile_names_stay_text_in_html_and_svg():
    html = html_of(results.hostile())
    assert "<img" not in html
    assert html.count("<script") == html.count('<script type="application/json">') == html.count("</script>") == 2
    assert html.count("<svg") == html.count("</svg>")
    assert all(name in Page(html).text for name in HOSTILE if name.isprintable())


def test_merged_periods_are_drawn_as_exact_points_and_no_value_is_held_between_them():
    times = np.ceil(np.random.default_rng(1).exponential(20, (2, 40)))
    task = KaplanMeier(time="t", event="e", by="g", yes_no=("g",), step=1, until=200)
    sites = analyses.divide({"t": times.ravel(), "e": np.ones(80), "g": np.repeat([0, 1], 40)}, [80])
    (plot,) = analysis_charts.survival(results.result(**analyses.fit(task, sites)[0].to_dict()))
    chart, bottom, top = plot.chart, plot.chart.y_ticks[0].at, plot.chart.y_ticks[-1].at
    assert [shape.kind for shape in chart.shapes] == ["line whiskers"] * 2 + ["line dashed"] * 2
    assert "exact only at the points" in chart.note
    time_at = {x: float(head.split()[1]) for x, head in zip(chart.hover["x"], chart.hover["head"], strict=True)}
    for own, line, (_, _, texts) in zip(times, chart.shapes[2:], chart.hover["rows"], strict=True):
        for x, y in line.dots:  # without censoring, survival is the fraction that is still alive
            assert (y - bottom) / (top - bottom) == pytest.approx((own > time_at[x]).mean(), abs=1e-3)
        for time, text in zip(time_at.values(), texts, strict=True):
            claimed = [float(number) for number in re.findall(r"\d\.\d+", text.partition("(")[0])] or [0]
            assert claimed[0] <= (own > time).mean() <= claimed[-1]
