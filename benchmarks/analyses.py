"""Regression, survival analysis and boosted trees on public data: agreement with pooled fits, and deployed time.

python -m benchmarks.analyses DIR [--quick] [--json] [agreement | deployed]

DIR has ``heart/heart.csv`` and ``brca/`` as FLamby prepares them, and ``tables/adult-train.csv``; see
docs/reference/performance.md. ``benchmarks.boosted_trees`` measures the accuracy of the trees.
"""

from __future__ import annotations

import json
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import statsmodels.api as sm
import tomli_w
from lifelines import KaplanMeierFitter

import fl
from benchmarks.support.report import Row, main
from fl.journal import events
from fl.system.processes.supervision import program
from server.local import FederationConfig, LocalFederation
from server.local.shards import ShardsConfig, site_names

DATA = Path()
HEART = {
    "name": "glm",
    "target": "num",
    "columns": ["age", "sex", "cp", "trestbps", "chol", "fbs", "restecg", "thalach", "exang", "oldpeak"],
    "categories": {"cp": [1, 2, 3, 4], "restecg": [0, 1, 2]},
}
BRCA_COLUMNS = ["age_at_index", "race_white", "prior_malignancy_yes", "treatment_or_therapy_yes"]
BRCA_COLUMNS += ["ajcc_pathologic_t_T3"]


def agreement(quick: bool) -> Iterator[Row]:
    """Compare simulated fits with secure aggregation to pooled ones, at the real sites and for random divisions."""
    heart, brca, generator = _heart(), _brca(), np.random.default_rng(1)
    inputs = pd.get_dummies(heart[HEART["columns"]], columns=["cp", "restecg"], drop_first=True, dtype=float)
    inputs = inputs.rename(columns=lambda name: "{}[{}]".format(*name.split("_")) if "_" in name else name)
    pooled = sm.GLM(heart["num"], inputs.assign(**{"(Intercept)": 1.0}), sm.families.Binomial()).fit(tol=1e-13)
    logistic, cox = [], []
    for sites in (0, 3) if quick else (0, 3, 7, 20):
        logistic.append(_errors(_simulate(HEART, _divided(heart, sites, generator)), pooled.params, pooled.bse))
        table = _divided(brca, sites, generator)
        stratified = sm.PHReg(table["T"], table[BRCA_COLUMNS], table["E"], strata=table["site"], ties="efron").fit()
        result = _simulate({"name": "cox", "time": "T", "event": "E", "columns": BRCA_COLUMNS}, table)
        cox.append(_errors(result, *(pd.Series(it, BRCA_COLUMNS) for it in (stratified.params, stratified.bse))))
    for name, errors in (("heart, glm", logistic), ("brca, cox", cox)):
        coefficients, standard_errors, sums = np.max(errors, axis=0).tolist()
        yield Row(f"{name}: coefficients", coefficients, "SE", "statsmodels", "", "at most 1e-6", coefficients <= 1e-6)
        is_met = standard_errors <= 1e-6
        yield Row(f"{name}: standard errors", standard_errors, "relative", "statsmodels", "", "at most 1e-6", is_met)
        yield Row(f"{name}: sums", sums, "", "", "", "at most 8", sums <= 8)
    curve = _simulate({"name": "kaplan_meier", "time": "T", "event": "E", "step": 1, "until": 3650}, brca).to_frame()
    expected = KaplanMeierFitter().fit(np.ceil(brca["T"]), brca["E"]).survival_function_at_times(curve["time"])
    error = float(np.abs(curve["survival"].to_numpy() - expected.to_numpy()).max())
    yield Row("brca, kaplan_meier: survival", error, "absolute", "lifelines", "", "at most 1e-12", error <= 1e-12)


def deployed(quick: bool) -> Iterator[Row]:
    """Time ``fl run start`` with secure aggregation at four running sites, against a run of one masked sum."""
    heart, (adult, trees) = _heart(), _adult()
    one_sum = {"name": "kaplan_meier", "time": "age", "event": "num", "step": 10, "until": 80}
    with tempfile.TemporaryDirectory(prefix="fedfleet-bench-") as name:
        folder = Path(name)
        heart.to_csv(folder / "heart.csv", index=False)
        options = {key: value for key, value in HEART.items() if key != "name"}
        data = ShardsConfig(task="glm", options=options, source=folder / "heart.csv", site_column="site")
        names, kinds = tuple(site_names(data)), ("glm", "kaplan_meier", "gbdt")
        config = FederationConfig(home=folder / "home", sites=len(names), names=names, data=data, analyses=kinds)
        with LocalFederation(config, say=lambda line: None):
            _run(folder, one_sum)  # the sites load the app
            repeats = range(1 if quick else 3)
            one_sum_s = statistics.median(_run(folder, one_sum)[0] for _ in repeats)
            heart_s, sums, sum_s = sorted(_run(folder, HEART) for _ in repeats)[len(repeats) // 2]
            for index, shard in enumerate(sorted(folder.glob("home/sites/*/data/*"))):
                shard.unlink()
                adult[index::4].to_csv(shard.with_name("adult.csv"), index=False)
            adult_s, adult_sums, _ = _run(folder, trees | {"trees": 10 if quick else 100})
    yield Row("one masked sum within a run", sum_s, "s", "", "", "", True)
    yield Row("a run of one masked sum", one_sum_s, "s", "", "", "", True)
    for row, seconds, count, target_s in (("heart, glm", heart_s, sums, 20), ("adult, gbdt", adult_s, adult_sums, 240)):
        baseline, limit = f"{seconds / one_sum_s:.1f} runs of one sum", f"{seconds / sum_s:.1f} masked sums for {count}"
        yield Row(row, seconds, "s", baseline, limit, f"at most {target_s} s", seconds <= target_s)


def _run(folder: Path, task: Mapping[str, Any]) -> tuple[float, int, float]:
    """Return a run's duration, its number of sums, and the median time from one sum to the next."""
    (folder / "run.toml").write_text(tomli_w.dumps({"task": task, "secagg": {}}))
    began_s = time.perf_counter()
    argv = [program("fl"), "run", "start", "run.toml", "--home", "home", "--json"]
    done = subprocess.run(argv, cwd=folder, capture_output=True, text=True, timeout=1800)
    seconds = time.perf_counter() - began_s
    assert done.returncode == 0, done.stderr
    assert len(json.loads(done.stdout)["result"]["sites"]) == 4
    journal = max(folder.glob("home/**/measured.json"), key=lambda path: path.stat().st_mtime).parent
    times_s = [record.clock_s for record in fl.read_journal(journal) if isinstance(record.event, events.SumRecorded)]
    return seconds, len(times_s), float(np.median(np.diff(times_s))) if times_s[1:] else seconds


def _simulate(task: Mapping[str, Any], table: pd.DataFrame) -> fl.AnalysisResult:
    with tempfile.TemporaryDirectory() as folder:
        for site, rows in table.groupby("site"):
            Path(folder, "sites", str(site)).mkdir(parents=True)
            rows.to_csv(Path(folder, "sites", str(site), "table.csv"), index=False)
        config = fl.RunConfig.from_dict({"task": task, "secagg": {}})
        fl.simulate(config, Path(folder, "run"), data=Path(folder, "sites"))
        return fl.AnalysisResult.load(Path(folder, "run"))


def _errors(result: fl.AnalysisResult, coefficients: pd.Series, standard_errors: pd.Series) -> tuple[float, float, int]:
    found = result.to_frame().set_index("term").loc[coefficients.index]
    return (
        np.max(np.abs((found["coefficient"] - coefficients) / standard_errors).to_numpy()),
        np.max(np.abs(found["std_error"] / standard_errors - 1).to_numpy()),
        result.to_dict()["sums"],
    )


def _divided(table: pd.DataFrame, sites: int, generator: np.random.Generator) -> pd.DataFrame:
    """Assign the rows to random sites of unequal sizes; with 0, keep their real sites."""
    if not sites:
        return table
    shares = generator.dirichlet(np.full(sites, 3.0))
    return table.assign(site=[f"site-{index}" for index in generator.choice(sites, len(table), p=shares)])


def _heart() -> pd.DataFrame:
    table = pd.read_csv(DATA / "heart/heart.csv")
    return table[table["fold"] == "train"]


def _brca() -> pd.DataFrame:
    table = pd.read_csv(DATA / "brca/brca.csv")
    parts = table["pid"].map(pd.read_csv(DATA / "brca/train_test_split.csv", index_col="pid")["fold2"]).fillna("")
    return table.assign(site=parts.str.replace("_", "-"))[parts.str.startswith("train")]


def _adult() -> tuple[pd.DataFrame, dict[str, Any]]:
    names = [*(f"x{index}" for index in range(14)), "income"]
    table = pd.read_csv(DATA / "tables/adult-train.csv", names=names, skipinitialspace=True, na_values="?")
    texts = [name for name in names[:-1] if not pd.api.types.is_numeric_dtype(table[name])]
    categories = {name: sorted(table[name].dropna().unique()) for name in texts}
    task = {"name": "gbdt", "target": "income", "classes": ["low", "high"], "columns": names[:-1]}
    return table.replace({"income": {"<=50K": "low", ">50K": "high"}}), task | {"categories": categories}


if __name__ == "__main__":
    if len(sys.argv) < 2 or not Path(sys.argv[1], "heart/heart.csv").is_file():
        sys.exit(__doc__)
    DATA = Path(sys.argv.pop(1)).resolve()
    main("Analyses on public data.", [agreement, deployed])
