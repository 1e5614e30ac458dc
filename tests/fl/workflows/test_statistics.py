"""Statistics of columns at awkward scales through whole runs: both passes, policies and dropouts."""

import os
import signal
from functools import partial

import numpy as np
import pandas as pd
import pytest

from fl.arrays import ArrayFile
from fl.journal.checkpoint import model_path
from fl.policy.data import DataPolicy
from fl.protocol.operations import QUESTION
from fl.protocol.port import Failure, Reply
from fl.queries import Moments, Statistics
from fl.queries.log_histogram import LinearGrid
from fl.queries.statistics import Refinement, Window
from fl.report import data
from fl.secagg.errors import PolicyError
from fl.tasks.data.survey import Column
from tests.support.policies import opened
from tests.support.rounds.hospitals import answer
from tests.support.rounds.killed import in_child
from tests.support.rounds.working import measuring, serve

COLUMNS = ["year", "ph", "leukocytes", "molar", "timestamp", "tiny", "huge", "admitted"]
TASK = {
    "name": "tabular",
    "target": "ill",
    "classes": ["no", "yes"],
    "columns": COLUMNS,
    "dates": {"admitted": "1970-01-01"},
    "hidden": [],
}
DESCRIBE = {"task": TASK, "measure": {"question": "statistics"}, "round": {"wait_s": 0.1}}
TRAIN = {"run": {"rounds": 1}, "task": TASK, "data": {"scale": "all", "training_only": False}, "round": {"wait_s": 0.1}}


def write_table(directory, seed, rows=60):
    """Write a site's table; returns it with dates as days."""
    rng = np.random.default_rng(seed)
    table = pd.DataFrame(
        {
            "year": rng.integers(2015, 2025, rows),
            "ph": rng.normal(7.4, 0.04, rows).round(2),
            "leukocytes": rng.normal(7e9, 1e9, rows).round(),
            "molar": rng.normal(1.5e-11, 3e-12, rows),
            "timestamp": rng.normal(1.7e9, 5, rows),
            "tiny": rng.lognormal(0, 2, rows) * 1e-30,
            "huge": rng.normal(-3e30, 1e29, rows),
            "admitted": rng.integers(19723, 20088, rows),
            "ill": rng.choice(["no", "yes"], rows),
        }
    )
    directory.mkdir(exist_ok=True)
    table.assign(admitted=pd.to_datetime(table.admitted, unit="D")).to_csv(directory / "t.csv", index=False)
    return table


class Federation:
    """Sites a, b, c, ... with such tables."""

    def __init__(self, folder, run_file, *, sites="abcd", secure=False):
        self.folder, self.tables = folder, {site: write_table(folder / site, ord(site)) for site in sites}
        directories = {site: folder / site for site in sites}
        self.config, self.sites, self.credentials = measuring(folder, run_file, directories, secure=secure)
        self._handlers, self.sites.replies = {}, self._replies

    def run(self, name="run"):
        return serve(self.folder / name, self.config, self.sites, self.credentials)

    def describe(self, name="run"):
        self.run(name)
        return answer(self.folder / name)

    def joined(self, sites=None):
        return pd.concat([self.tables[site] for site in sites or self.tables])

    def intercept(self, site, handler):
        """Pass a site's requests and replies through ``handler(request, get_reply)``."""
        self._handlers[site] = handler

    def _replies(self, timeout_s):
        while self.sites._due:
            site, request, *rest = self.sites._due.popleft()
            get_reply = partial(self.sites.workers[site].answer, request, *rest)
            yield self._handlers[site](request, get_reply) if self._handlers.get(site) else get_reply()


def is_second_pass(request):
    return request.options.get(QUESTION, {}).get("kind") == "refinement"


def lost_in_second_pass(request, get_reply):
    if is_second_pass(request):
        return Reply(site="b", request=request, failure=Failure(code="site_lost", reason="is offline"))
    return get_reply()


def assert_matches(result, joined, *, quantiles=5):
    assert result["rows"] == len(joined)
    for column in result["columns"][:-1]:
        values, located = joined[column["name"]], column.get("days", column)
        assert located["mean"] == pytest.approx(values.mean(), rel=1e-6, abs=0)
        assert column["deviation"] == pytest.approx(values.std(), rel=1e-6, abs=0)
        assert len(located.get("quantiles", ())) == quantiles
        for share, value in located.get("quantiles", {}).items():
            assert abs(value - values.quantile(float(share))) <= values.std() / 10


@pytest.mark.parametrize("secure", [False, True])
def test_columns_of_any_scale_match_pandas(tmp_path, secure):
    federation = Federation(tmp_path, DESCRIBE, sites="abc", secure=secure)
    result, joined = federation.describe(), federation.joined()
    assert_matches(result, joined)
    median = pd.Timestamp(result["columns"][-2]["quantiles"]["0.5"])
    assert abs(median - pd.to_datetime(joined.admitted.median(), unit="D")) <= pd.Timedelta(days=6)
    assert f"median {joined.year.median():g}, quartiles" in data.render(result, "awkward")


@pytest.mark.parametrize("secure", [False, True])
def test_a_global_scale_standardises_columns_of_any_scale(tmp_path, secure):
    federation = Federation(tmp_path, TRAIN, sites="abc", secure=secure)
    state = federation.run()
    assert state.rounds[1].evaluated["sites"].sites == 3  # in a masked session other than that of the scale
    scale, joined = state.measured.agreed["scale"], federation.joined()
    assert scale == {
        name: pytest.approx([joined[name].mean(), joined[name].std()], rel=1e-6, abs=0) for name in COLUMNS
    }
    workers = federation.sites.workers.values()
    parts = [read(it.site).tensors[0] for it in workers for read in (it.task.train_data, it.task.evaluation_data)]
    inputs = np.concatenate(parts).astype(np.float64)
    assert inputs.mean(0) == pytest.approx(0, abs=1e-5)
    assert inputs.std(0, ddof=1) == pytest.approx(1, abs=1e-5)


def test_both_passes_count_as_one_query(tmp_path):
    federation = Federation(tmp_path, DESCRIBE, sites="abc", secure=True)
    for worker in federation.sites.workers.values():
        (worker.secure.directory / "policy.toml").write_text(opened("data.queries_per_day = 1"))
    for name in ("first", "repeated"):
        assert_matches(federation.describe(name), federation.joined())


def test_a_first_pass_covers_exactly_one_second_pass_of_its_own(tmp_path):
    columns = (Column(name="x", kind="number"),)

    def count(question, limit):
        DataPolicy(questions_per_day=limit).count(question, np.zeros(1, np.int64), tmp_path / "ledger.json", now_s=0)

    def second_pass(centre):
        return Refinement(columns=columns, windows=(Window(column="x", linear=LinearGrid(centre=centre, exponent=0)),))

    count(Moments(columns=columns), 1)
    with pytest.raises(PolicyError):
        count(second_pass(1.0), 1)
    for question in (Statistics(columns=columns), second_pass(1.0)) * 2:
        count(question, 2)
    with pytest.raises(PolicyError):
        count(second_pass(2.0), 2)
    count(second_pass(2.0), 3)


def test_after_an_unmasked_drop_out_between_passes_the_other_sites_are_described(tmp_path):
    federation = Federation(tmp_path, DESCRIBE)
    federation.intercept("b", lost_in_second_pass)
    result = federation.describe()
    assert (result["sites"], result["without"]) == (["a", "c", "d"], {"b": "is offline"})
    assert_matches(result, federation.joined("acd"))


def test_a_masked_drop_out_between_passes_reveals_no_difference_and_omits_the_quantiles(tmp_path):
    federation = Federation(tmp_path, DESCRIBE, secure=True)
    federation.intercept("b", lost_in_second_pass)
    result = federation.describe()
    assert (result["sites"], result["without"]) == (["a", "b", "c", "d"], {})
    assert_matches(result, federation.joined(), quantiles=0)
    assert "the second pass for quantiles failed (b: is offline); repeat the query" in data.render(result, "awkward")
    federation.intercept("b", None)
    assert_matches(federation.describe("again"), federation.joined())


@pytest.mark.parametrize("changes", [1, 99])
def test_data_that_changes_between_passes_is_never_mixed(tmp_path, changes):
    federation, seeds = Federation(tmp_path, DESCRIBE, sites="ab"), iter(range(changes))
    first_passes = []

    def change_table(request, get_reply):
        if not is_second_pass(request):
            first_passes.append(federation.joined())
        elif (seed := next(seeds, None)) is not None:
            federation.tables["b"] = write_table(tmp_path / "b", seed)
        return get_reply()

    federation.intercept("b", change_table)
    result = federation.describe()
    assert_matches(result, first_passes[-1], quantiles=5 if changes == 1 else 0)
    assert changes == 1 or "data changed between the passes" in result["columns"][0]["omitted"]


def test_a_centre_that_stops_between_passes_resumes_within_the_daily_limit(tmp_path):
    federation = Federation(tmp_path, DESCRIBE, sites="abc", secure=True)
    for worker in federation.sites.workers.values():
        (worker.secure.directory / "policy.toml").write_text(opened("data.queries_per_day = 1"))

    def die_in_second_pass(request, get_reply):
        if is_second_pass(request):
            os.kill(os.getpid(), signal.SIGKILL)
        return get_reply()

    child = in_child(lambda: (federation.intercept("b", die_in_second_pass), federation.run()))
    child.join()
    assert child.exitcode == -signal.SIGKILL
    assert_matches(federation.describe(), federation.joined())


# ---- evaluation ----


def evaluation(tmp_path, target, *, secure=False):
    """A federation that evaluates a regression model, and the model's metrics on all evaluation rows."""
    task = {"name": "tabular", "target": target, "columns": ["year"], "hidden": []}
    run_file = TRAIN | {"task": task, "evaluation": {"metrics": ["rmse", "r2"]}}
    trained = Federation(tmp_path, run_file, sites="abc")
    agreed, file = trained.run("trained").measured.agreed, model_path(tmp_path / "trained", 1)
    parts = [it.task.evaluation_data(it.site).tensors for it in trained.sites.workers.values()]
    inputs, targets = (np.concatenate(part).astype(np.float64) for part in zip(*parts, strict=True))
    with ArrayFile(file) as model:
        arrays = model.arrays()
        errors = inputs[:, 0] * arrays["0.weight"].item() + arrays["0.bias"].item() - targets
    expected = {
        "mae": np.abs(errors).mean() * agreed["target_std"],
        "rmse": np.sqrt(np.square(errors).mean()) * agreed["target_std"],
        "r2": 1 - np.square(errors).mean() / targets.var(),
    }
    asks = {"measure": {"question": "evaluation", "models": [str(file)], "metrics": ["mae"]}}
    return Federation(tmp_path, run_file | asks, sites="abc", secure=secure), expected


@pytest.mark.parametrize(("target", "secure"), [("huge", False), ("molar", True)])
def test_metrics_are_exact_in_any_unit_of_the_target(tmp_path, target, secure):
    federation, expected = evaluation(tmp_path, target, secure=secure)
    assert federation.describe()["models"][0]["metrics"] == pytest.approx(expected, rel=1e-4, abs=0)
