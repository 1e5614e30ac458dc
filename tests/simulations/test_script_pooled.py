"""A script's pooled values, against NumPy on the joined data."""

import csv
import json
import shutil

import numpy as np
import pytest
from safetensors.numpy import save_file

import fl
from fl import cli
from fl.errors import FLError, RunError
from fl.journal import events
from fl.journal.event_log import Journal, load_state, read
from fl.tasks.script.supplied import fedfleet_script
from fl.worker.worker import Worker
from tests.support.task_projects import write

SIZES = {"north": 400, "south": 250, "west": 151}

SCRIPT = """\
import json, pathlib, sys
import numpy as np
from fedfleet_script import pooled, rounds

print("started")
table = np.load(pathlib.Path(sys.argv[1]) / "table.npy")
X, y = table[:, :-1], table[:, -1]
fill = pooled("fill", median=X)
X = np.where(np.isnan(X), fill.median, X)
scale = pooled("scale", mean_and_std=X, sum=X, counts=y, classes=[0, 1])
X = (X - scale.mean) / scale.scale
# MORE
model = {"slopes": np.zeros(X.shape[1])}

def validate():
    print("evaluates with", json.dumps(fill.median.tolist()))
    return {"logits": X @ model["slopes"], "labels": y.astype(int)}

for epoch in rounds(model, examples=len(X), evaluate=validate, alone=1):
    print("trains with", json.dumps(fill.median.tolist()))
    model["slopes"] -= X.T @ (1 / (1 + np.exp(-X @ model["slopes"])) - y) / len(X)
"""

RUN = """
version = 2
run = { rounds = 1 }
task = { name = "train.py", arguments = "{data}" }
population = { data = "sites" }
"""


def table_of(site):
    """Sodium, pH with a code for an error, a tiny unit, a time in nanoseconds, mostly zeros, and the label."""
    size = SIZES[site]
    generator = np.random.default_rng(size)
    columns = [
        np.round(generator.normal(138 + size / 100, 4, size)),
        np.where(np.arange(size) < 6, 9999, np.round(generator.normal(7.38, 0.06, size), 2)),
        generator.lognormal(-21, 1, size),
        generator.normal(1.7e18, 1e15, size),
        np.maximum(0, generator.normal(-1, 2, size)),
    ]
    inputs = np.column_stack(columns)
    inputs[generator.random(inputs.shape) < 0.1] = np.nan
    return np.column_stack([inputs, generator.random(size) < 0.3])


JOINED = np.concatenate([table_of(site) for site in SIZES])


def project(directory, more=""):
    for site in SIZES:
        (directory / "sites" / site).mkdir(parents=True, exist_ok=True)
        np.save(directory / "sites" / site / "table.npy", table_of(site))
    return write(directory, {"train.py": SCRIPT.replace("# MORE", more), "run.toml": RUN}) / "run.toml"


def loaded(journal):
    model = {"slopes": np.zeros(5)}
    return fedfleet_script.load(model, max(journal.glob("rounds/*/model.safetensors"))), model["slopes"]


def printed(journal, site, start):
    lines = (journal / "site-files" / f"{site}.log").read_text().splitlines()
    return [json.loads(line.removeprefix(start) or "null") for line in lines if line.startswith(start)]


@pytest.mark.parametrize("overrides", [{}, {"secagg": {}}], ids=["plain", "secure"])
def test_a_later_call_builds_on_an_earlier_one_and_the_model_is_that_of_the_joined_data(tmp_path, overrides):
    fl.simulate(project(tmp_path), tmp_path / "journal", overrides=overrides)
    values, slopes = loaded(tmp_path / "journal")

    inputs, labels = JOINED[:, :-1], JOINED[:, -1]
    fill, scale = values["fill"], values["scale"]
    medians = np.nanmedian(inputs, axis=0)
    assert (np.abs(fill.median - medians) <= fill.error["median"]).all()
    assert fill.median[[0, 1, 4]].tolist() == medians[[0, 1, 4]].tolist()
    quartiles = np.nanquantile(inputs, [0.25, 0.75], axis=0)
    assert (fill.error["median"] <= 0.01 * (quartiles[1] - quartiles[0])).all()
    filled = np.where(np.isnan(inputs), fill.median, inputs)
    np.testing.assert_allclose(scale.mean, filled.mean(0), rtol=1e-12)
    np.testing.assert_allclose(scale.std, filled.std(0, ddof=1), rtol=1e-9)
    np.testing.assert_allclose(scale.sum, filled.sum(0), rtol=1e-12)
    assert scale.counts.tolist() == np.bincount(labels.astype(int)).tolist()
    scaled = (filled - scale.mean) / scale.std
    np.testing.assert_allclose(slopes, scaled.T @ (labels - 0.5) / len(labels), atol=1e-4)
    assert (values.threshold, values.probability) == (None, None)
    for site in SIZES:
        assert len(printed(tmp_path / "journal", site, "started")) == 1


def test_a_local_baseline_trains_and_is_evaluated_with_its_own_values(tmp_path):
    result = fl.simulate(project(tmp_path), tmp_path / "journal", overrides={"baseline": {}})
    common = loaded(tmp_path / "journal")[0]["fill"].median.tolist()
    for site in SIZES:
        own = np.nanmedian(table_of(site)[:, :-1], axis=0).tolist()
        assert printed(tmp_path / "journal", site, "trains with") == [common, pytest.approx(own, abs=0)]
        evaluations = printed(tmp_path / "journal", site, "evaluates with")
        assert pytest.approx(own, abs=0) in evaluations
        assert evaluations[-1] == common
    assert result.evidence.baseline.metrics["loss"].local > 0


def test_a_run_from_a_model_has_its_values_and_asks_for_none(tmp_path):
    run_file = project(tmp_path)
    fl.simulate(run_file, tmp_path / "first")
    shutil.rmtree(tmp_path / "sites/north")
    model = tmp_path / "first/rounds/0001/model.safetensors"
    fl.simulate(run_file, tmp_path / "second", overrides={"run.initial_model": str(model)})

    medians = loaded(tmp_path / "first")[0]["fill"].median.tolist()
    assert printed(tmp_path / "second", "west", "trains with") == [medians]
    assert loaded(tmp_path / "second")[0]["fill"].median.tolist() == medians
    assert not load_state(tmp_path / "second").sums


@pytest.mark.parametrize("last_event", [events.SumRecorded, events.Measured, events.RoundOpened])
def test_an_interrupted_run_continues_with_the_sums_that_it_has(tmp_path, monkeypatch, last_event):
    run_file = project(tmp_path)
    append = Journal.append

    def append_and_interrupt(journal, event):
        record = append(journal, event)
        if isinstance(event, last_event):
            raise KeyboardInterrupt
        return record

    monkeypatch.setattr(Journal, "append", append_and_interrupt)
    with pytest.raises(KeyboardInterrupt):
        fl.simulate(run_file, tmp_path / "journal", overrides={"secagg": {}})
    monkeypatch.undo()
    fl.simulate(run_file, tmp_path / "journal", overrides={"secagg": {}})

    medians = loaded(tmp_path / "journal")[0]["fill"].median
    assert medians[0] == np.nanmedian(JOINED[:, 0])
    assert printed(tmp_path / "journal", "west", "trains with") == [medians.tolist()]
    sums = [record.event for record in read(tmp_path / "journal") if isinstance(record.event, events.SumRecorded)]
    steps = [(event.workflow, event.step) for event in sums if event.workflow.startswith("pooled")]
    assert steps == [("pooled-1", 1), ("pooled-1", 2), ("pooled-2", 1)]


@pytest.mark.parametrize(
    ("call", "problem"),
    [
        (
            'pooled("more", counts=y, classes=["secret", "a"] if len(y) == 151 else ["b", "a"])',
            r'the script at west differs from that at north.* in the classes of pooled\("more"\)',
        ),
        ('pooled("more", sum=X[:, : 2 + (len(y) == 250)])', r'at south differs .* the columns of pooled\("more"\)'),
        ('len(y) == 250 and pooled("more", sum=X)', "in the names or the order of its calls"),
        ('pooled("more", quantiles=X[:, 2], q=0.995)', "has no quantiles, because fewer than 5 people are certain"),
    ],
    ids=["classes", "shape", "call", "extreme"],
)
def test_a_call_that_cannot_be_pooled_ends_the_run_before_round_1(tmp_path, call, problem):
    with pytest.raises(RunError, match=problem):
        fl.simulate(project(tmp_path, more=call), tmp_path / "journal")
    assert not load_state(tmp_path / "journal").initialised
    assert "secret" not in (tmp_path / "journal/events.jsonl").read_text()


@pytest.mark.guarantee
@pytest.mark.parametrize(
    ("call", "aspect"),
    [
        ("counts=diagnoses, classes=np.unique(diagnoses)", "classes"),
        ("sum=__import__('pandas').get_dummies(diagnoses)", "columns"),
    ],
)
def test_under_masks_no_reply_shows_which_site_has_a_rare_class(tmp_path, monkeypatch, call, aspect):
    more = f"""\
diagnoses = np.where(y > 0, "flu", "cold")
diagnoses[0] = "rare" if len(y) == 151 else "flu"
pooled("more", {call})
"""
    reports = {site: [] for site in SIZES}
    answer = Worker.answer

    def answer_and_record(worker, request, *arguments, **options):
        reply = answer(worker, request, *arguments, **options)
        if "scale" in worker.task.pooled and not request.stage:
            reports[reply.site].append(reply.report)
        return reply

    monkeypatch.setattr(Worker, "answer", answer_and_record)
    with pytest.raises(RunError, match=rf'differs between the sites in the {aspect} of pooled\("more"\)'):
        fl.simulate(project(tmp_path, more), tmp_path / "journal", overrides={"secagg": {}})
    (check,) = reports["west"]
    assert reports["south"] == [check]
    assert reports["north"] == [check, {"differs": aspect, "name": "more"}]


def test_the_report_has_each_value_with_its_error_under_the_names_of_a_table(tmp_path):
    more = """\
import pandas as pd
frame = pd.DataFrame({"sodium": table[:, 0], "pH": table[:, 1]})
wards = pd.Series(np.where(y > 0, "ICU", "general"))
pooled("labs", quantiles=frame, q=[0.25, 0.75], counts=wards, classes=["ICU", "general"])
"""
    journal = tmp_path / "journal"
    fl.simulate(project(tmp_path, more), journal)
    assert cli.run(["run", "report", str(journal), "--format", "all"]) == 0

    with (journal / "report-pooled.csv").open() as file:
        rows = {(row["call"], row["column"], row["statistic"]): row for row in csv.DictReader(file)}
    upper = rows["labs", "pH", "quantile 0.75"]
    assert float(upper["value"]) == np.nanquantile(JOINED[:, 1], 0.75)
    assert 0 < float(upper["error"]) <= 0.001
    assert float(rows["labs", "0", "count of ICU"]["value"]) == JOINED[:, -1].sum()
    assert "quantile 0.75" in (journal / "report.html").read_text()
    assert len(json.loads((journal / "report.json").read_text())["pooled"]) == len(rows)
    assert loaded(journal)[0]["labs"].columns == {"quantiles": ["sodium", "pH"]}


def test_the_rehearsal_gives_the_script_its_sites_own_values(tmp_path, capsys):
    run_file = project(tmp_path, more="assert fill.median[2] == np.nanmedian(table[:, 2])")
    assert cli.run(["run", "check", str(run_file), "--data", str(tmp_path / "sites/north"), "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["rehearsal"]


def test_a_private_run_is_refused(tmp_path):
    save_file({"slopes": np.zeros(5, np.float32)}, tmp_path / "initial.safetensors")
    privacy = {"protects": "site", "epsilon": 8.0, "delta": 1e-3}
    overrides = {"privacy": privacy, "secagg": {}, "run.initial_model": str(tmp_path / "initial.safetensors")}
    with pytest.raises(FLError, match="the script calls pooled") as caught:
        fl.simulate(project(tmp_path), tmp_path / "journal", overrides=overrides)
    assert "[privacy]" in f"{caught.value.message} {caught.value.hint}"


def test_a_column_that_only_two_masked_sites_have_is_nan_and_one_that_three_have_is_pooled(tmp_path):
    more = """\
site = pathlib.Path(sys.argv[1]).name
sparse = table[:, [0, 0, 0]]
sparse[:, {"east": [1, 2], "west": [2]}.get(site, [])] = np.nan
pooled("sparse", median=sparse, mean_and_std=sparse, groups=np.arange(len(y)) // 2)
"""
    run_file = project(tmp_path, more)
    shutil.copytree(tmp_path / "sites/west", tmp_path / "sites/east")
    fl.simulate(run_file, tmp_path / "journal", overrides={"secagg": {}})

    sparse = loaded(tmp_path / "journal")[0]["sparse"]
    assert sparse.median[1] == np.nanmedian(JOINED[:, 0])
    assert sparse.mean[1] == pytest.approx(np.nanmean(JOINED[:, 0]))
    assert np.isnan([sparse.median[2], sparse.mean[2]]).all()
    warnings = load_state(tmp_path / "journal").warnings
    assert any('pooled("sparse") gives NaN as the median of 1 column (2)' in warning for warning in warnings)
