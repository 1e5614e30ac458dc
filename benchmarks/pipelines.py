"""The scheduler with 500 pipelines: the time of a tick, and the delay between a scheduled time and its execution.

python -m benchmarks.pipelines [ticks] [start] [--quick] [--json]

``ticks`` times the run controller's tick and the executor's together, in one process. ``start`` uses a real centre
without sites, and waits for two full minutes of the clock. The store is SQLite.
"""

from __future__ import annotations

import contextlib
import datetime
import sys
import tempfile
import time
from collections.abc import Callable, Iterable
from pathlib import Path

import numpy as np
from sqlalchemy import func, insert, select

from benchmarks.support.report import Row, main
from server.store.pipelines import HISTORY_LIMIT
from server.store.tables import Execution, Pipeline, Run, StageRun
from tests.support.pipelines import ADA, PROJECT, RUN, Centre
from tests.support.real_centre import RealCentre

TICK_MS, START_S = 20.0, 2.0


def ticks(quick: bool) -> Iterable[Row]:
    """Time ticks while all pipelines are idle, start at once, submit their runs, and wait for them."""
    count = 20 if quick else 500
    # In a checkout, each submission would run git status, to record the commit.
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder), contextlib.redirect_stdout(sys.stderr):
        centre = Centre(Path(folder))
        definitions = {f"p{number}": {"run": RUN, "schedule": "@daily"} for number in range(count)}
        centre.actions.pipelines.apply(ADA, PROJECT, definitions)
        _fill_history(centre)

        def measure(name: str, is_done: Callable[[int], bool]) -> Row:
            times_ms: list[float] = []
            while not is_done(len(times_ms)):
                start = time.perf_counter()
                centre.controller.tick()
                centre.executor.tick()
                times_ms.append(1e3 * (time.perf_counter() - start))
            median, p95 = np.percentile(times_ms, [50, 95])
            spread = f"median {median:.1f}, maximum {max(times_ms):.1f} of {len(times_ms)} ticks"
            return Row(f"tick_p95_{name}", float(p95), "ms", "", spread, f"<= {TICK_MS:.0f}", bool(p95 <= TICK_MS))

        def has_all(query: object) -> Callable[[int], bool]:
            def is_done(_: int) -> bool:
                with centre.store.read() as session:
                    return bool(session.scalar(query) >= count)  # type: ignore[call-overload]

            return is_done

        centre.settle()
        rows = [measure("idle", lambda done: done >= 300)]
        centre.at_s += 86_400
        rows.append(measure("all_starting", has_all(select(func.count()).where(Execution.state == "running"))))
        rows.append(measure("all_submitting", has_all(select(func.count()).select_from(StageRun))))
        rows.append(measure("all_running", lambda done: done >= 300))
        centre.centre.close()
    return rows


def start(quick: bool) -> Iterable[Row]:
    """Measure the delay of one pipeline among idle ones, and then that of all pipelines at the same time."""
    count = 20 if quick else 500
    with tempfile.TemporaryDirectory() as folder, contextlib.redirect_stdout(sys.stderr):
        centre = RealCentre(Path(folder), sites=0)
        try:
            with centre.client() as client, contextlib.closing(centre.home.open_store()) as store:

                def schedule_at(at_s: float) -> dict[str, object]:
                    at = datetime.datetime.fromtimestamp(at_s, datetime.UTC)
                    return {"run": RUN, "schedule": f"{at.minute} {at.hour} * * *"}

                def query(statement: object) -> list[float]:
                    with store.read() as session:
                        return list(session.scalars(statement))  # type: ignore[call-overload]

                first_s = (time.time() + 5) // 60 * 60 + 60
                client.apply_pipelines({"one": schedule_at(first_s)})
                client.apply_pipelines({f"p{number}": schedule_at(first_s + 60) for number in range(count - 1)})
                if time.time() > first_s + 60:
                    raise RuntimeError("applying the pipelines took too long; repeat this on an idle machine")
                time.sleep(first_s + 60 + START_S - time.time())
                delays = select(Execution.created_s - Execution.scheduled_s).order_by(Execution.id)
                centre.wait(lambda: len(query(delays)) == count, "the executions")
                one_s, *all_s = query(delays)
                queued_s = query(select(Run.submitted_s).order_by(Run.number))[0] - first_s
        finally:
            centre.end()
    measured = {"start_delay_one": one_s, "first_run_queued_one": queued_s, "start_delay_last_of_all": max(all_s)}
    return [Row(name, value, "s", "", "", f"<= {START_S:.0f}", value <= START_S) for name, value in measured.items()]


def _fill_history(centre: Centre) -> None:
    """Give each pipeline as many finished executions as are kept."""
    with centre.store.write() as session:
        for pipeline in session.scalars(select(Pipeline)).all():
            pipeline.executions = HISTORY_LIMIT
            common = {"pipeline": pipeline.number, "definition": pipeline.definition, "state": "succeeded"}
            common |= {"triggered_by": "fl", "author": "ada", "author_via": "api", "generation": 1}
            common |= {"created_s": 0, "changed_s": 0}
            session.execute(insert(Execution), [common | {"number": n + 1} for n in range(HISTORY_LIMIT)])


if __name__ == "__main__":
    main(str(__doc__), [ticks, start])
