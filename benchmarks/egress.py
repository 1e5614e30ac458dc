"""Cost of the owner's control at a site: the policy check and the egress log per request, and reading a long log.

python -m benchmarks.egress [--quick] [--json] [NAME …]

The files are in /var/tmp, which is on a disk where /tmp may be in memory. A million entries take 600 MB. The
baseline is a bare append and fsync of a line of the same length, interleaved and measured in wall-clock time.
"""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import json
import os
import statistics
import tempfile
import time
import tracemalloc
from collections.abc import Iterator
from pathlib import Path

from benchmarks.support.report import Row, main
from edge.home import Home
from edge.owner import egress
from edge.owner.admission import admit
from edge.owner.egress.export import Selection
from edge.owner.egress.log import read_head, segment_path
from edge.owner.egress.reader import Reader
from edge.reports import egress_report as report
from edge.request import SiteRequest
from fl.flower.records import RunFileJob
from fl.policy import reloading
from fl.policy.templates import PRESETS
from fl.privacy.ledger import Charge, Ledger, ledger_path
from fl.protocol.port import Request
from fl.protocol.release import Release
from fl.protocol.study import Study
from fl.system.files.hash_chain import FULL, encode_line

TARGET_MS = 10.0
COLUMNS = ("age", "sex", "weight", "pressure", "cholesterol", "glucose", "smoker", "outcome")
REQUEST = SiteRequest(
    study=Study(
        run="20260301-120000-heart", project="cardio", submitter="ada", purpose="Predict risk", dataset="heart"
    ),
    run_id=1,
    message_type="train",
    app_digest="ab" * 32,
    is_run_file=True,
    is_builtin=True,
    job=RunFileJob(
        request=Request(phase="train", round=1, attempt=1, seed=0),
        task={"name": "tabular", "features": list(COLUMNS[:-1]), "target": COLUMNS[-1]},
        training={},
    ),
)
RELEASE = Release(request="train", protection="noised", columns=COLUMNS, rows=800, epsilon=0.01, epsilon_total=1.0)


def oversight(quick: bool) -> Iterator[Row]:
    """Time the admission of a private request and the logging of its reply, with a short and a long log."""
    for entries in (1, 20_000 if quick else 1_000_000):
        with _site(entries) as home:
            ours_ms, bare_ms = _time_requests(home, 30 if quick else 300)
        what, bare = f"policy check and egress log, {entries:,} logged", statistics.median(bare_ms)
        figures = {
            "median": (statistics.median(ours_ms), bare),
            "95th percentile": (statistics.quantiles(ours_ms, n=20)[-1], statistics.quantiles(bare_ms, n=20)[-1]),
        }
        for name, (ours, baseline) in figures.items():
            baseline_text = f"append and fsync: {baseline:.2f} ms (×{ours / baseline:.1f})"
            yield Row(f"{what}, {name}", ours, "ms", baseline_text, "", f"≤ {TARGET_MS:g}", ours <= TARGET_MS)


def reading(quick: bool) -> Iterator[Row]:
    """Time the verification of a long log, and measure the report's memory and size."""
    entries = 20_000 if quick else 1_000_000
    with _site(entries) as home:
        began_s = time.process_time()
        with segment_path(home.egress, 1).open("rb") as file:
            collections.deque(map(json.loads, file), maxlen=0)
        parse_s, began_s, reader = time.process_time() - began_s, time.process_time(), Reader(home.egress)
        collections.deque(reader.forward(), maxlen=0)
        verify_s = time.process_time() - began_s
        assert not reader.findings
        baseline = f"parsing the JSON: {parse_s:.1f} s"
        yield Row(
            f"verify {entries:,} entries", verify_s, "CPU s", baseline, "", "≤ 4 × parsing", verify_s <= 4 * parse_s
        )

        tracemalloc.start()
        report.write(home, home.path / "report.html", Selection())
        peak_mib = tracemalloc.get_traced_memory()[1] / 2**20
        tracemalloc.stop()
        size_kib = (home.path / "report.html").stat().st_size / 1024
    yield Row(f"report on {entries:,} entries, peak allocation", peak_mib, "MiB", "", "", "≤ 20", peak_mib <= 20)
    yield Row(f"report on {entries:,} entries, size", size_kib, "KiB", "", "", "≤ 500", size_kib <= 500)


def _time_requests(home: Home, count: int) -> tuple[list[float], list[float]]:
    """Return the milliseconds of each request and of each bare append. The task's own work is not timed."""
    site, ledger = home.site(), Ledger(ledger_path(home.secagg))
    ours_ms, bare_ms = [], []
    with (home.path / "bare").open("ab", buffering=0) as bare:
        for number in range(count):
            began_s = time.perf_counter()
            admission = admit(home, site, reloading.current(home.policy), REQUEST)
            admit_s = time.perf_counter() - began_s
            ledger.charge(Charge(run="run", round=number + 1, rho=1e-6, answers=count, terms="", question=str(number)))
            before_bytes, began_s = segment_path(home.egress, 1).stat().st_size, time.perf_counter()
            egress.record(home, REQUEST, dataset=admission.dataset.name, release=RELEASE, bytes_sent=4096)
            ours_ms.append(1000 * (admit_s + time.perf_counter() - began_s))

            line = bytes(segment_path(home.egress, 1).stat().st_size - before_bytes)
            began_s = time.perf_counter()
            bare.write(line)
            os.fsync(bare.fileno())
            bare_ms.append(1000 * (time.perf_counter() - began_s))
    return ours_ms, bare_ms


@contextlib.contextmanager
def _site(entries: int) -> Iterator[Home]:
    """Create a site with the safe policy, a dataset, and a log with this number of replies."""
    with tempfile.TemporaryDirectory(dir="/var/tmp") as folder:
        home, data = Home(Path(folder).resolve() / "site"), Path(folder).resolve() / "heart"
        for directory in (home.secagg, data):
            directory.mkdir(parents=True)
        (data / "heart.csv").write_text(",".join(COLUMNS) + "\n")
        home.site_file.write_text('id = "berlin"\ngateways = ["127.0.0.1:8443"]\n')
        home.policy.write_text(PRESETS["strict"])
        home.datasets.write_text(
            f'[datasets.heart]\npath = "{data}"\ncolumns = {json.dumps(COLUMNS)}\nprojects = ["cardio"]\n'
        )
        egress.record(home, REQUEST, dataset="heart", release=RELEASE, bytes_sent=4096)
        _repeat_last_entry(home, entries - 1)
        yield home


def _repeat_last_entry(home: Home, count: int) -> None:
    """Extend the log with a valid chain, without syncing each entry."""
    head, path = read_head(home.egress)[0], segment_path(home.egress, 1)
    entry, check = json.loads(path.read_bytes().splitlines()[-1]), head.check
    del entry["check"]
    with path.open("ab") as file:
        for _ in range(count):
            entry["seq"] += 1
            entry["reply"] += 1
            entry["run"] = f"run-{entry['seq'] // 1000}"
            line, check = encode_line(entry, check, FULL)
            file.write(line)
        file.flush()
        os.fsync(file.fileno())
    status, summary = path.stat(), head.summary.apply({**entry, "check": check})
    head = dataclasses.replace(
        head, seq=entry["seq"], check=check, size_bytes=status.st_size, mtime_ns=status.st_mtime_ns, summary=summary
    )
    (home.egress / egress.HEAD).write_bytes(head.encode())


if __name__ == "__main__":
    main(__doc__ or "", [oversight, reading])
