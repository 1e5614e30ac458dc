"""One site's totals row, codes or encoding end every kind of run, until a setting decides; NumPy is the reference."""

import numpy as np
import pandas as pd
import pytest

from fl.errors import RunError
from fl.simulation import Scenario, simulate
from tests.support.rounds.fits import Study

GLM = {"name": "glm", "family": "gaussian", "target": "y", "columns": ["x"]}
NETWORK = {"name": "tabular", "target": "y", "columns": ["x"], "hidden": [], "missing": "mean"}
FAULTS = {
    "totals_row": (lambda frame: frame.sum().to_frame().T, "skip"),
    "missing_values": (lambda frame: frame[:3].assign(x=-999), {"x": [-999]}),
    "encoding": (lambda frame: frame[:1].assign(x=np.nan, city="Łódź"), "cp1250"),
}


def write_sites(directories, key):
    """Write three tables, of which the last has the fault, and return the true records."""
    rng, frames = np.random.default_rng(0), []
    for number, directory in enumerate(directories):
        x = rng.normal(5, 1, 100)
        frames.append(pd.DataFrame({"x": x, "y": 0.5 * x + rng.normal(0, 0.3, 100)}))
        written = pd.concat([frames[-1], FAULTS[key][0](frames[-1])]) if number == 2 else frames[-1]
        directory.mkdir(parents=True, exist_ok=True)
        written.to_csv(directory / "patients.csv", index=False, encoding="cp1250")
    return pd.concat(frames)


@pytest.mark.parametrize("key", FAULTS)
def test_an_analysis_is_refused_until_the_setting_gives_the_pooled_slope(tmp_path_factory, key):
    study = Study(tmp_path_factory.mktemp("open"), task=GLM, analysis={"quorum": 2})
    write_sites(study.data.values(), key)
    with pytest.raises(RunError, match=rf"site-3: the result would be wrong: .*task\.{key}") as caught:
        study.serve()
    assert not any(word in str(caught.value) for word in ("999", "101", "patients.csv"))
    study = Study(tmp_path_factory.mktemp("settled"), task=GLM | {key: FAULTS[key][1]})
    records = write_sites(study.data.values(), key)
    study.serve()
    slope = study.result()["tables"]["coefficients"][1]["coefficient"]
    assert slope == pytest.approx(np.polyfit(records.x, records.y, 1)[0], rel=1e-6)


@pytest.mark.parametrize("key", FAULTS)
@pytest.mark.parametrize("kind", ["training", "query"])
def test_training_and_queries_are_refused_until_the_site_decides(tmp_path, kind, key):
    write_sites([tmp_path / "sites" / name for name in "abc"], key)
    run = {"run": {"rounds": 1}} if kind == "training" else {"measure": {"question": "statistics"}}
    tables = {"task": NETWORK, "population": {"data": str(tmp_path / "sites")}, **run}
    with pytest.raises(RunError, match=rf"c: the result would be wrong: .*task\.{key}"):
        simulate(Scenario.from_dict(tables), tmp_path / "open")
    setting = "{ x = [-999] }" if key == "missing_values" else f'"{FAULTS[key][1]}"'
    (tmp_path / "sites/c/site.toml").write_text(f"[task]\n{key} = {setting}\n")
    assert simulate(Scenario.from_dict(tables), tmp_path / "settled").status == "completed"


@pytest.mark.parametrize("key", FAULTS)
def test_no_record_ends_a_private_run(tmp_path, key):
    write_sites([tmp_path / "sites" / name for name in "abc"], key)
    task = NETWORK | {"scale": {"x": [5, 1]}, "missing": "refuse"}
    path = tmp_path / "sites/c/patients.csv"
    path.write_bytes(path.read_bytes().replace(b"\n,", b"\n5,"))
    tables = {"task": task, "run": {"rounds": 1}, "population": {"data": str(tmp_path / "sites")}}
    private = {"secagg": {}, "privacy": {"epsilon": 8, "delta": 1e-5}}
    assert simulate(Scenario.from_dict(tables | private), tmp_path / "run").status == "completed"
    assert f"task.{key}" not in (tmp_path / "run" / "events.jsonl").read_text()
