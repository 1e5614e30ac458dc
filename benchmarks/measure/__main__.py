"""Federated statistics: on real sites compared with NVIDIA FLARE, and on 500 simulated sites compared with pandas."""

from __future__ import annotations

import json
import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pandas as pd
import tomli_w

from benchmarks.support.report import Row, main
from fl.queries import Statistics
from fl.runfile import RunConfig, options
from fl.system.processes.supervision import program
from fl.tasks import Site, create
from fl.workflows.analytics import RESULT
from server.local import FederationConfig, LocalFederation
from server.local.shards import ShardsConfig
from simulations import simulate
from tests.support import peers

ROWS = 40
"""Rows per site."""


def deployed(quick: bool) -> Iterator[Row]:
    """Time ``fl data describe`` at three running sites that have already answered ``fl data check``."""
    names = [f"c{number}" for number in range(8)]
    task = {"name": "tabular", "target": names[-1], "columns": names[:-1]}
    with tempfile.TemporaryDirectory(prefix="fedfleet-bench-") as name:
        folder, rng = Path(name), np.random.default_rng(1)
        for site in ("site-1", "site-2", "site-3"):
            (folder / "data" / site).mkdir(parents=True)
            table = pd.DataFrame(rng.lognormal(0, 1, (20_000, len(names))).round(4), columns=names)
            table.to_csv(folder / "data" / site / "table.csv", index=False)
        (folder / "run.toml").write_text(tomli_w.dumps({"task": task, "secagg": False}))
        flare = "not measured" if quick else _flare(folder)

        def ask(*words: str) -> float:
            return _timed([program("fl"), "data", *words, "run.toml", "--home", "home"], folder)

        data = ShardsConfig(task="tabular", options=options(task), source=folder / "data/site-1/table.csv")
        with LocalFederation(FederationConfig(home=folder / "home", sites=3, data=data), say=lambda line: None):
            for shard in list(folder.glob("home/sites/*/data/*")):  # the same files as FLARE's sites have
                shard.unlink()
                shutil.copy(folder / "data" / shard.parents[1].name / "table.csv", shard.parent)
            yield Row("first_question_s", ask("check"), "s", "", "", "", True)
            for row, how in (("describe_s", []), ("describe_masked_s", ["--secagg"])):
                seconds = float(np.median([ask("describe", *how) for _ in range(1 if quick else 3)]))
                yield Row(row, seconds, "s", f"FLARE: {flare}", "", "at most 5 s", seconds <= 5)
            for path in folder.glob("home/sites/*/data/table.csv"):  # a narrow spread needs the second pass
                (pd.read_csv(path) + 2000).to_csv(path, index=False)
            two_passes_s = float(np.median([ask("describe", "--secagg") for _ in range(1 if quick else 3)]))
            is_met, baseline = two_passes_s <= 2 * seconds, f"{seconds:.1f} s, one pass"
            yield Row("describe_two_passes_s", two_passes_s, "s", baseline, "", "at most twice one pass", is_met)


def _flare(folder: Path) -> str:
    python = str(peers.python("flare"))
    shutil.copy(Path(__file__).with_name("flare_statistics.py"), folder / "tables.py")
    seconds = _timed([python, "-c", "import tables; tables.run()"], folder)
    assert any(folder.glob("flare/**/statistics.json")), "FLARE's job has no result"
    return f"{seconds:.1f} s including simulator start-up, unmasked"


def _timed(argv: list[str], folder: Path) -> float:
    began_s = time.perf_counter()
    done = subprocess.run(argv, cwd=folder, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stderr
    return time.perf_counter() - began_s


def statistics(quick: bool) -> Iterator[Row]:
    """Time masked statistics over many simulated sites, each with its own table, and check them against pandas."""
    sites, columns = (20, 20) if quick else (500, 100)
    names = [f"c{number}" for number in range(columns)]
    task = {"name": "tabular", "target": "ill", "classes": ["no", "yes"], "columns": names}
    what = f"{sites} sites × {columns} columns, masked"
    with tempfile.TemporaryDirectory() as folder:
        rng, tables = np.random.default_rng(1), []
        for site in range(1, sites + 1):
            directory = Path(folder, "data", f"site-{site}")
            directory.mkdir(parents=True)
            table = pd.DataFrame(rng.lognormal(rng.normal(0, 1), 2, (ROWS, columns)), columns=names)
            tables.append(table.assign(ill=rng.choice(["no", "yes"], ROWS)))
            tables[-1].to_parquet(directory / "table.parquet")
        config = RunConfig.from_dict({"task": task, "secagg": {}, "measure": {"question": "statistics"}})
        began_s = time.perf_counter()
        simulate(config, Path(folder, "run"), sites=sites, data=Path(folder, "data"))
        took_s = time.perf_counter() - began_s
        found = json.loads(Path(folder, "run", RESULT).read_text())
        survey = create("tabular", {key: value for key, value in task.items() if key != "name"}).survey(
            Site("site-1", Path(folder, "data", "site-1"))
        )
    began_s = time.process_time()
    joined = pd.concat(tables)
    joined.describe()
    pandas_s = time.process_time() - began_s
    yield Row(what, took_s, "s", f"{pandas_s:.2f} s, pandas", "", "at most 60 s", took_s <= 60)
    sent = 4 * Statistics(columns=survey.columns).size / 1e6
    yield Row("a site sends", sent, "MB", "", "", "1.1 MB, to one decimal", round(sent, 1) <= 1.1)
    means = [abs(it["mean"] / float(joined[it["name"]].mean()) - 1) for it in found["columns"][:-1]]
    yield Row("means differ from pandas' by", max(means), "of them", "", "", "below 1e-6", max(means) < 1e-6)
    quantiles = [
        abs(value / float(joined[it["name"]].quantile(float(share))) - 1)
        for it in found["columns"][:-1]
        for share, value in it["quantiles"].items()
    ]
    yield Row("quantiles, likewise", max(quantiles), "of them", "", "", "at most 0.015", max(quantiles) <= 0.015)


if __name__ == "__main__":
    main(__doc__ or "", [deployed, statistics])
