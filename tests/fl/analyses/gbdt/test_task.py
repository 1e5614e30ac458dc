import dataclasses
import functools
import json

import numpy as np
import pytest
from safetensors.numpy import load_file

from fl.analyses import FitOptions, Step
from fl.analyses.gbdt.task import BoostedTrees
from fl.analyses.gbdt.trees import Forest
from fl.errors import ConfigError, RunError, TaskError
from tests.support.analyses import divide, fit, total_of

ROWS = 600
CATEGORIES = {"ward": ["a", "b", "c"]}
BOTH_LOSSES = pytest.mark.parametrize("classes", [(0, 1), ()], ids=["binary", "regression"])


def table(classes=(0, 1), rows=ROWS, seed=0):
    """Few distinct values, so that each has its own bin. Ward 3 stands for the unlisted values."""
    random = np.random.default_rng(seed)
    values = {name: random.integers(count, size=rows) * 1.0 for name, count in {"u": 9, "ward": 4, "v": 6}.items()}
    for column in values.values():
        column[random.random(rows) < 0.1] = np.nan
    signal = np.nan_to_num(values["u"], nan=8) / 2 - 2 + (values["ward"] == 3) * 2 - 2 * (values["v"] % 2 == 1)
    signal += random.logistic(size=rows)
    return values | {"y": (signal > 0) * 1.0 if classes else signal}


def task_of(classes=(0, 1), **options):
    defaults = {"columns": ("u", "ward", "v"), "categories": CATEGORIES, "trees": 5, "depth": 3}
    return BoostedTrees(target="y", classes=classes, **defaults | options)


def train(task, values, sizes=None, **options):
    return fit(task, divide(values, sizes or [len(values["y"])]), **options)[0]


def predict(task, estimates, values):
    return task.predict(estimates.model, divide(values, [len(values["y"])])[0])


def same_model(first, second):
    return {name: tensor.tobytes() for name, tensor in first.model.items()} == {
        name: tensor.tobytes() for name, tensor in second.model.items()
    }


def brute_force(task, values):
    """Boosting by trying every division of a node's rows, without bins, histograms or rounding."""
    target, sides = values["y"], []
    for name in task.columns:
        column, is_missing = values[name], np.isnan(values[name])
        for value in np.unique(column[~is_missing]):
            chosen = column == value if name in task.categories else column <= value
            sides += [(side, chosen if name in task.categories else None) for side in (chosen, chosen | is_missing)]
        sides.append((is_missing, None))

    def derivatives(margin):
        mean = 1 / (1 + np.exp(-margin)) if task.classes else margin
        return mean - target, mean * (1 - mean) if task.classes else np.ones(len(target))

    def divided(node, g, h):
        score = lambda rows: g[rows].sum() ** 2 / (h[rows].sum() + task.l2)  # noqa: E731
        best, parts = score(node) + 1e-6, [node]
        for side, category in sides:
            left, right = node & side, node & ~side
            fewest = min(left.sum(), right.sum(), len(target) if category is None else (node & category).sum())
            if fewest >= task.min_leaf and score(left) + score(right) > best:
                best, parts = score(left) + score(right), [left, right]
        return parts

    margins = [np.full(len(target), np.log(target.mean() / (1 - target.mean())) if task.classes else target.mean())]
    for tree in range(task.trees):
        nodes, leaves = [np.ones(len(target), bool)], []
        for level in range(task.depth):
            finished = max(0, tree + level + 1 - task.depth) if task.growth == "pipelined" else tree
            results = [divided(node, *derivatives(margins[finished])) for node in nodes]
            leaves += [parts[0] for parts in results if len(parts) == 1]
            nodes = [part for parts in results if len(parts) == 2 for part in parts]
        g, h = derivatives(margins[-1])
        step = sum(leaf * -g[leaf].sum() / (h[leaf].sum() + task.l2) for leaf in leaves + nodes)
        margins.append(margins[-1] + task.learning_rate * step)
    return margins[-1]


@BOTH_LOSSES
@pytest.mark.parametrize("growth", ["pipelined", "sequential"])
def test_the_model_equals_brute_force_boosting_on_the_pooled_rows(classes, growth):
    task, values = task_of(classes, growth=growth, depth=4, min_leaf=35, learning_rate=0.4, l2=2.0), table(classes)
    estimates = train(task, values, [250, 350])
    assert (Forest.from_arrays(estimates.model).column == -1).any()  # some leaves stopped early
    assert predict(task, estimates, values) == pytest.approx(brute_force(task, values), abs=2e-5)


@BOTH_LOSSES
def test_the_model_is_bit_identical_for_any_division_and_order_of_the_rows(classes):
    random, values = np.random.default_rng(1), table(classes)
    values["u"] += random.normal(size=ROWS) + 1e9
    if not classes:  # rounding decides the last digits of such a mean and deviation
        values["y"] = (values["y"] - values["y"].mean()) / values["y"].std(ddof=1)
    order = random.permutation(ROWS)
    pooled = train(task_of(classes), values)
    divided = train(task_of(classes), {name: column[order] for name, column in values.items()}, [1, 0, 37, 562])
    assert same_model(pooled, divided)
    assert pooled.to_dict() == divided.to_dict()


@pytest.mark.parametrize(
    ("options", "sums"),
    [
        ({"trees": 7, "depth": 4}, 2 + 7 + 3),
        ({"trees": 1, "depth": 1}, 2 + 1),
        ({"trees": 2, "depth": 5, "min_leaf": 200}, 2 + 2 + 4),
        ({"trees": 3, "depth": 2, "growth": "sequential"}, 2 + 3 * 2),
        ({"trees": 2, "depth": 5, "min_leaf": 210, "growth": "sequential"}, 2 + 2 * 2),
        ({"trees": 2, "depth": 2, "columns": ("ward",)}, 1 + 2 + 1),
    ],
)
def test_the_number_of_sums(options, sums):
    assert len(fit(task_of(**options), divide(table(), [ROWS]))[1]) == sums <= task_of(**options).scope().sums


def test_each_sum_has_few_bins_but_the_trees_together_use_every_edge():
    values = {"x": np.repeat(np.arange(7), 20), "y": np.repeat(np.arange(7) ** 2, 20)}
    task = task_of((), columns=("x",), categories={}, trees=25, depth=2, bins_per_sum=3, learning_rate=1.0, l2=0.0)
    estimates, steps = fit(task, divide(values, [140]))
    assert {tuple(step.arguments["bins"]) for step in steps[2:]} == {(3,)}
    assert predict(task, estimates, values) == pytest.approx(values["y"], abs=0.5)
    assert not same_model(estimates, train(task, values, seed=2))


@BOTH_LOSSES
def test_the_result_has_the_training_loss_and_each_column_s_importance(classes):
    values = table(classes) | {"constant": np.ones(ROWS), "empty": np.full(ROWS, np.nan)}
    task = task_of(classes, columns=("constant", "empty", "v", "ward", "u"))
    estimates = train(task, values)
    found, target, summary = predict(task, estimates, values), values["y"], estimates.summary
    if classes:
        share = target.mean()
        assert summary["events"] == target.sum()
        assert summary["training_log_loss"] == pytest.approx(np.mean(np.logaddexp(0, found) - target * found), 1e-3)
        assert summary["null_log_loss"] == pytest.approx(-share * np.log(share) - (1 - share) * np.log1p(-share), 1e-5)
    else:
        assert summary["training_rmse"] == pytest.approx(np.sqrt(np.mean((found - target) ** 2)), 1e-5)
        assert summary["null_rmse"] == pytest.approx(target.std(), 1e-5)
    rows = estimates.tables["importance"]
    assert (rows[0]["column"], sum(row["gain_share"] for row in rows)) == ("u", pytest.approx(1))
    assert rows[0]["splits"] == (estimates.model["column"] == 4).sum()
    assert rows[3:] == [{"column": name, "gain_share": 0, "splits": 0} for name in ("constant", "empty")]
    assert "These columns are empty, constant or nearly constant: constant, empty." in estimates.notes
    assert set(estimates.model) == {"categorical", "column", "threshold", "missing_left", "leaf", "base", "scale"}


@pytest.mark.parametrize(("factor", "offset"), [(1e9, 0), (1e-9, 0), (1, 1e9)])
def test_the_scale_of_the_columns_and_of_the_target_does_not_change_the_fit(factor, offset):
    task, values = task_of(()), table(())
    scaled = {name: column if name == "ward" else column * factor + offset for name, column in values.items()}
    expected = predict(task, train(task, values), values)
    assert (predict(task, train(task, scaled), scaled) - offset) / factor == pytest.approx(expected, abs=1e-5)


@pytest.mark.parametrize("column", ["y", "ward"], ids=["a site without events", "a category missing at a site"])
def test_a_site_that_lacks_a_value_takes_part_like_any_other(column):
    values = table()
    ordered = {name: part[np.argsort(values[column] != 0, kind="stable")] for name, part in values.items()}
    zeros = int((values[column] == 0).sum())
    assert same_model(train(task_of(), ordered, [zeros, ROWS - zeros]), train(task_of(), values))


@pytest.mark.parametrize("kind", [{}, {"categories": {"x": ["only"]}}, {"yes_no": ("x",)}])
def test_a_value_that_is_missing_can_be_the_only_signal(kind):
    values = {"x": np.repeat([0, np.nan], 50), "y": np.repeat([0, 1], 50)}
    task = task_of(**{"columns": ("x",), "categories": {}} | kind)
    assert np.array_equal(predict(task, train(task, values), values) > 0, values["y"])


@pytest.mark.parametrize("majority", [0, 1])
def test_missing_values_follow_the_majority_if_the_training_rows_had_none(majority):
    target = np.repeat([majority, 1 - majority], [70, 30])
    task = task_of(columns=("x",), categories={}, yes_no=("x",))
    found = predict(
        task, train(task, {"x": target, "y": target}), {"x": [np.nan, majority, 1 - majority], "y": [0] * 3}
    )
    assert found[0] == found[1] != found[2]


def test_a_rare_event_does_not_make_newton_s_method_diverge():
    # The first full Newton step for the 40 rows is 100, and their true log-odds is 0.
    values = {"x": np.repeat([0, 1], [3960, 40]), "y": np.repeat([0, 1], [3980, 20])}
    task = task_of(columns=("x",), categories={}, trees=12, depth=1, learning_rate=1.0, l2=0.0)
    assert predict(task, train(task, values), values)[-1] == pytest.approx(0, abs=1e-3)


def test_pipelined_regression_never_raises_the_loss_even_at_the_largest_learning_rate():
    task, values = task_of((), trees=15, depth=6, min_leaf=60, learning_rate=1.0, l2=0.0), table(())
    forest, inputs = Forest.from_arrays(train(task, values).model), divide(values, [ROWS])[0].matrix(task.columns)
    errors = [np.mean((forest[:count].predict(inputs) - values["y"]) ** 2) for count in range(1, 16)]
    assert (np.diff(errors) <= 1e-9).all()
    assert errors[-1] < errors[0] < values["y"].var()


@pytest.mark.parametrize(("number", "factor", "tree"), [(6, 20, 2), (9, 2, 5)])
def test_a_loss_above_that_of_a_constant_fails_the_fit(number, factor, tree):
    task, sites = task_of(), divide(table(), [ROWS])
    generator, total = task.workflow(FitOptions()), None
    for _ in range(number):
        total = total_of(task, generator.send(total), sites)
    with pytest.raises(RunError, match=f"boosting diverged: the training loss after tree {tree} is above"):
        generator.send(dataclasses.replace(total, values={**total.values, "loss": total["loss"] * factor}))


def test_min_cell_bounds_the_rows_of_every_leaf():
    task, values = task_of(min_leaf=1, depth=5), table()
    estimates = train(task, values, min_cell=30)
    leaves = Forest.from_arrays(estimates.model).apply(divide(values, [ROWS])[0].matrix(task.columns), last=5)[1]
    assert min(np.unique(tree, return_counts=True)[1].min() for tree in leaves) >= 30
    assert "Leaves have at least 30 rows, because analysis.min_cell exceeds task.min_leaf." in estimates.notes


def test_no_split_names_a_rare_category():
    values = {"ward": np.repeat([0, 1, np.nan], [60, 2, 40]), "y": np.repeat([0, 1], [60, 42])}
    values["ward"][:30] = 2
    forest = Forest.from_arrays(train(task_of(columns=("ward",)), values).model)
    assert 1 not in forest.threshold[forest.column == 0]


@pytest.mark.parametrize(
    ("classes", "changes", "message"),
    [
        (("no", "yes"), {"y": np.zeros(ROWS)}, "column y has the class no in every row at every site"),
        (("no", "yes"), {"y": np.ones(ROWS)}, "column y has the class yes in every row at every site"),
        (("no", "yes"), {"y": np.arange(ROWS) < 4}, "fewer than 5 rows have the class yes in column y"),
        (("no", "yes"), {"y": np.arange(ROWS) > 0}, "fewer than 5 rows have the class no in column y"),
        ((), {"y": np.full(ROWS, 0.1)}, "column y has the same value in every row"),
        ((), {"y": np.resize([1e308, -1e308], ROWS)}, "the standard deviation of column y is outside"),
        ((0, 1), dict.fromkeys(("u", "ward", "v"), np.ones(ROWS)), "no split was found that reduces the loss"),
        ((0, 1), table(rows=39), "the sites have fewer than 40 rows, too few for two leaves of 20"),
    ],
)
def test_data_that_allows_no_model_fails_with_the_cause(classes, changes, message):
    with pytest.raises(RunError, match=message):
        train(task_of(classes), table() | changes)


def wide(columns):
    return {"columns": tuple(f"x{index}" for index in range(columns)), "categories": {}}


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"classes": (0, 1, 2)}, "task.classes names 3 classes, but gbdt supports two"),
        ({"trees": 1001}, "task.trees is 1001, must be at most 1000"),
        ({"depth": 0}, "task.depth is 0, must be at least 1"),
        ({"depth": 11}, "task.depth is 11, must be at most 10"),
        ({"learning_rate": 1.5}, "task.learning_rate is 1.5, must be at most 1"),
        ({"bins": 1}, "task.bins is 1, must be at least 2"),
        ({"bins_per_sum": 257}, "task.bins_per_sum is 257, must be at most 256"),
        ({"min_leaf": 0}, "task.min_leaf is 0, must be at least 1"),
        ({"l2": -1.0}, "task.l2 is -1.0, must be at least 0"),
        (wide(100) | {"depth": 10, "trees": 10}, "a sum of the boosted trees can have 8,69.* the limit is 8,388,608"),
        (wide(512), "a sum of the boosted trees can have 8,388,6"),
    ],
)
def test_options_beyond_the_limits_are_refused_before_the_run(options, message):
    with pytest.raises(ConfigError, match=message):
        task_of(**options)


def test_differential_privacy_is_refused_with_the_reason():
    with pytest.raises(ConfigError, match=r"does not support \[privacy\], because its splits are chosen from exact"):
        task_of().private_query()


@functools.cache
def honest_steps():
    return fit(task_of(), divide(table(), [ROWS]))[1]


@pytest.mark.parametrize("options", [{"depth": 2}, {"trees": 4}, {"bins_per_sum": 4}, {"columns": ("u", "ward")}])
def test_a_site_refuses_a_sum_beyond_the_options_of_the_run(options):
    assert task_of(**options).scope().depth == options.get("depth", 3)
    with pytest.raises(TaskError, match=r"do not match task.trees|arguments of the sum histograms are invalid"):
        task_of(**options).fields(honest_steps()[-1])


@pytest.mark.parametrize(
    "arguments",
    [{"levels": []}, {"levels": [3]}, {"levels": [1.0]}, {"levels": 2}, {"bins": None}, {"rows": 0}, {"rows": 2**40}],
)
def test_a_site_refuses_malformed_arguments(arguments):
    step = honest_steps()[-1]
    with pytest.raises(TaskError, match="the arguments of the sum histograms are invalid"):
        task_of().fields(dataclasses.replace(step, arguments=step.arguments | arguments))


@pytest.mark.parametrize(
    ("number", "name", "change"),
    [
        (1, "pieces", lambda tensor: tensor + 100),
        (1, "bulk", lambda tensor: tensor[:1]),
        (-1, "edges", lambda tensor: tensor[::-1]),
        (-1, "open", lambda tensor: tensor[:, :1]),
    ],
)
def test_a_site_refuses_malformed_tensors(number, name, change):
    step = honest_steps()[number]
    with pytest.raises(TaskError, match=f"the tensor {name} "):
        task_of().fields(dataclasses.replace(step, arrays=step.arrays | {name: change(step.arrays[name])}))


@pytest.mark.parametrize("step", [Step("rows"), Step("quantiles"), Step("histograms")])
def test_a_site_refuses_an_unknown_sum_and_one_without_tensors(step):
    with pytest.raises(TaskError, match=r"has no sum of this name|is missing or invalid"):
        task_of().fields(step)


def test_a_simulated_run_reads_gaps_and_unlisted_categories_and_masks_do_not_change_its_model(tmp_path):
    from fl.journal.checkpoint import model_path
    from fl.runfile import RunConfig
    from simulations import simulate

    values = table()
    names = {0: "a", 1: "b", 2: "c", 3: "unlisted"}
    lines = [
        f"{u},{names.get(ward, '')},{v},{y:.0f}".replace("nan", "")
        for u, ward, v, y in zip(*values.values(), strict=True)
    ]
    (tmp_path / "table.csv").write_text("\n".join(["u,ward,v,y", *lines, "1,a,1,"]))
    task = {"name": "gbdt", "target": "y", "classes": [0, 1], "columns": ["u", "ward", "v"], "trees": 5, "depth": 3}
    task |= {"categories": CATEGORIES, "path": str(tmp_path / "table.csv")}
    expected = train(task_of(), values).model
    for name, tables in {"plain": {}, "masked": {"secagg": {}}}.items():
        simulate(RunConfig.from_dict({"task": task, "holdout": {"fraction": 0.0}} | tables), tmp_path / name, sites=3)
        measured = json.loads((tmp_path / name / "measured.json").read_text())
        assert (measured["rows"], measured["rows_dropped"], measured["secure"]) == (ROWS, 1, bool(tables))
        model = load_file(model_path(tmp_path / name, 0))
        assert all(np.array_equal(model[key], tensor) for key, tensor in expected.items())


@BOTH_LOSSES
@pytest.mark.extended
def test_the_defaults_are_about_as_accurate_as_scikit_learn_in_107_sums(classes):
    from sklearn import datasets, ensemble, metrics

    inputs, target = datasets.make_friedman1(5000, 6, noise=2, random_state=7)
    target = target > 15 if classes else target
    values = {f"x{index}": column for index, column in enumerate(inputs.T)}
    task = BoostedTrees(columns=tuple(values), target="y", classes=classes)
    *sites, test = divide(values | {"y": target}, [500, 1500, 3000])
    estimates, steps = fit(task, sites)
    if classes:
        pooled = ensemble.HistGradientBoostingClassifier().fit(inputs[:2000], target[:2000]).decision_function
    else:
        pooled = ensemble.HistGradientBoostingRegressor().fit(inputs[:2000], target[:2000]).predict
    score = functools.partial(metrics.roc_auc_score if classes else metrics.r2_score, target[2000:])
    assert len(steps) == 107
    assert score(task.predict(estimates.model, test)) >= score(pooled(inputs[2000:])) - 0.015
