"""Batch prediction, compared with a script of pandas and onnxruntime that is given the file's format.

python -m benchmarks.prediction [--quick] [--json]
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np
import pyarrow as pa
from pyarrow import csv

from benchmarks.support.report import Row, main

NUMBERS = [f"c{number}" for number in range(12)]
WARDS = ["surgery", "medicine", "neurology"]
TASK = {
    "target": "ill",
    "classes": [0, 1],
    "columns": [*NUMBERS, "ward"],
    "categories": {"ward": WARDS},
    "scale": {name: [50, 20] for name in NUMBERS},
}

MEASURED = """
import sys
from benchmarks.support.memory import resident_bytes
model, source, out = sys.argv[1:]
{work}
print(resident_bytes("VmHWM"))
"""

OURS = """
from fl import cli
assert cli.run(["model", "predict", model, source, "--out", out]) == 0
"""

PANDAS = f"""
import onnxruntime, pandas
frame = pandas.read_csv(source, dtype={{"id": str}})
inputs = {{name: frame[name].to_numpy("float64") for name in {NUMBERS}}}
inputs["ward"] = pandas.Categorical(frame["ward"], {WARDS}).codes.astype("float64")
(scores,) = onnxruntime.InferenceSession(model).run(None, inputs)
result = {{"id": frame["id"], "label": scores.argmax(1), "probability_0": scores[:, 0], "probability_1": scores[:, 1]}}
result = pandas.DataFrame(result)
result.to_csv(out, index=False) if out.endswith(".csv") else result.to_parquet(out, index=False)
"""

MAX_RATIO = 1.5
MAX_GROWTH = 1.15


def prediction(quick: bool) -> list[Row]:
    """Score a CSV file of a million rows with an ID, 12 numbers and a category, as whole processes."""
    rows, turns = (100_000, 1) if quick else (1_000_000, 5)
    results = []
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        model, source = _export(directory / "model.onnx"), _write(directory / "new.csv", rows)
        for form in ("parquet", "csv"):
            ours, pandas = [], []
            outs = directory / f"ours.{form}", directory / f"pandas.{form}"
            for _ in range(turns):  # interleaved, so that machine load affects both equally
                ours.append(_measure(OURS, model, source, outs[0]))
                pandas.append(_measure(PANDAS, model, source, outs[1]))
            (our_s, our_cpu_s, our_bytes), (pandas_s, pandas_cpu_s, pandas_bytes) = (
                tuple(map(min, zip(*of, strict=True))) for of in (ours, pandas)
            )
            for what, mine, theirs in (("time", our_s, pandas_s), ("cpu", our_cpu_s, pandas_cpu_s)):
                row, ratio = f"predict_{form}_{what}_ratio", mine / theirs
                results.append(Row(row, ratio, "×", f"{theirs:.2f} s", "-", f"≤ {MAX_RATIO}", ratio <= MAX_RATIO))
        _check_agreement(*outs)
        larger_bytes = _measure(OURS, model, _write(source, 4 * rows), outs[0])[2]
    growth, baseline = larger_bytes / our_bytes, f"{pandas_bytes / 2**20:.0f} MiB"
    return [
        *results,
        Row("predict_memory_mib", our_bytes / 2**20, "MiB", baseline, "-", "≤ baseline", our_bytes <= pandas_bytes),
        Row("predict_memory_growth", growth, "× with 4 × the rows", "-", "1", f"≤ {MAX_GROWTH}", growth <= MAX_GROWTH),
    ]


def _export(path: Path) -> Path:
    """Export the tabular task's default network with its initial weights."""
    from fl.tasks import create
    from fl.tasks.export.torch_model import export_task

    task = create("tabular", TASK)
    arrays = {name: tensor.numpy() for name, tensor in task.model().state_dict().items()}
    return export_task(task, arrays, path, name="tabular", lineage={}).path


def _write(path: Path, rows: int) -> Path:
    random = np.random.default_rng(1)
    with path.open("wb") as file:
        file.write(",".join(["id", *NUMBERS, "ward"]).encode() + b"\n")
        for start in range(0, rows, 100_000):
            count = min(100_000, rows - start)
            block = {"id": [f"{number:08}" for number in range(start, start + count)]} | {
                name: random.normal(50, 20, count).round(2) if place % 2 else random.integers(0, 100, count)
                for place, name in enumerate(NUMBERS)
            }
            table = pa.table(block | {"ward": random.choice(WARDS, count)})
            csv.write_csv(table, file, csv.WriteOptions(include_header=False, quoting_style="none"))
    return path


def _measure(work: str, *paths: Path) -> tuple[float, float, int]:
    """Return the wall time, CPU time and peak memory of ``work`` in a new process, including its start."""
    command = [sys.executable, "-c", MEASURED.format(work=work), *map(str, paths)]
    environment = os.environ | {"ORT_DISABLE_TELEMETRY": "1"}
    before, start = os.times(), time.perf_counter()
    peak = subprocess.run(command, check=True, capture_output=True, text=True, env=environment).stdout
    seconds, after = time.perf_counter() - start, os.times()
    return seconds, sum(after[2:4]) - sum(before[2:4]), int(peak)


def _check_agreement(ours: Path, pandas: Path) -> None:
    options = csv.ConvertOptions(column_types={"id": pa.string()})
    found, wanted = (csv.read_csv(path, convert_options=options) for path in (ours, pandas))
    assert found["id"].equals(wanted["id"])
    np.testing.assert_allclose(found["probability_1"], wanted["probability_1"], atol=1e-6)


if __name__ == "__main__":
    main(__doc__, [prediction])
