"""Gives a stopped federation a past, by repeating what its first night stored on each of the days before.

Each copy has its own dates, run names, Flower IDs and row numbers, and all hash chains are computed again. Models and
receipts are hard links. Data that is bounded within days, such as the rotated logs, is not repeated.
"""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
import json
import os
import re
import shutil
import sqlite3
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

from sqlalchemy import delete, select, update

from benchmarks.year.federation import CENTRE, SITES, say
from edge.home import Home as SiteHome
from edge.owner.egress import ledger_guard
from edge.owner.egress.log import open_log, segment_path
from edge.owner.egress.state import HEAD, Head
from edge.spool import studies
from fl.journal.event_log import EVENTS
from fl.privacy import ledger
from fl.system.files.hash_chain import FULL, SHORT, encode_line
from server.home import Home
from server.store import audit, availability_history, buckets
from server.store.buckets import DAY_S
from server.store.tables import AvailabilityBucket, Round, RoundBucket, Site
from server.store.tables.usage import UsageSum
from server.views.site.history_recorder import Recorder

Fields = dict[str, Any]

STORE_ROWS = {
    **dict.fromkeys(("runs", "uses", "rounds", "replies", "metrics", "metric_summaries", "models"), "true"),
    "counters": "run_id IN (SELECT flower_run FROM runs)",
    "audit": "action LIKE 'run.%'",
}
"""The tables to which a run adds rows, and the condition that selects those rows."""
FLOWER_TABLES = ("run", "task", "task_logs", "run_series", "series_runs", "series_context")
FLOWER_IDS = ("run_id", "task_id", "primary_task_id", "series_id")
"""The tables and ID columns of Flower 1.41's SuperLink."""
MIN_UNIX_TIME_S = 1e9

_DATE = re.compile(r"\b(?:20\d\d-\d\d-\d\d(?=[T ]\d\d:)|20\d{6}(?=-\d{6}-))")


@dataclasses.dataclass(frozen=True)
class Night:
    """One copy of the real night. The last copy has the real dates and IDs."""

    index: int
    days_ago: int
    flower_runs: Sequence[str]

    def text(self, text: str) -> str:
        """Replace the dates, also in the names of runs, and the Flower run IDs."""
        for run_id in self.flower_runs:
            text = text.replace(run_id, str(self.flower_id(int(run_id))))
        for date in sorted(set(_DATE.findall(text))):  # earliest first, so that no date is moved twice
            earlier = datetime.date.fromisoformat(date) - datetime.timedelta(self.days_ago)
            text = text.replace(date, f"{earlier:%Y-%m-%d}" if "-" in date else f"{earlier:%Y%m%d}")
        return text

    def flower_id(self, real_id: int) -> int:
        """Derive an ID, in the same way for its signed and its unsigned form."""
        return real_id ^ self.days_ago

    def value(self, value: object) -> object:
        """Convert a value of a database."""
        if isinstance(value, float) and value > MIN_UNIX_TIME_S:
            return value - self.days_ago * DAY_S
        return self.text(value) if isinstance(value, str) else value

    def entries(self, chain: str) -> Iterator[Fields]:
        """Convert the lines of a hash-chained file, and drop their checksums."""
        for line in self.text(chain).splitlines():
            fields = json.loads(line)
            del fields["check"]
            yield fields


def age(directory: Path, days: int) -> None:
    """Make a federation look as if its runs had been repeated on this many days, up to today."""
    home = Home(directory / CENTRE)
    with _database(home.store) as store:
        flower_runs = [row[0] for row in store.execute("SELECT flower_run FROM runs")]
    nights = [Night(index, days - 1 - index, flower_runs) for index in range(days)]
    say("repeating the centre's data ...")
    _repeat_journals(home, nights)
    _repeat_store(home, nights)
    _repeat_superlink(home, nights)
    marks = {}
    for site in SITES:
        say(f"repeating the data of {site} ...")
        site_home = SiteHome(directory / site)
        _repeat_egress_log(site_home, nights, _repeat_privacy_ledger(site_home, nights))
        _repeat_run_records(site_home, nights)
        if alerts := ledger_guard.alerts(site_home):
            raise RuntimeError(f"{site}: {alerts[0]}")
        marks[site] = json.dumps(ledger_guard.marks_for_centre(site_home))
    _derive_rows(home, days, marks)


def _repeat_journals(home: Home, nights: Sequence[Night]) -> None:
    for journal in list(home.runs.iterdir()):
        chain = (journal / EVENTS).read_text()
        for night in nights[:-1]:
            copy = home.runs / night.text(journal.name)
            shutil.copytree(journal, copy, copy_function=os.link, ignore=shutil.ignore_patterns(EVENTS))
            _write_chain(copy / EVENTS, night.entries(chain))


def _repeat_store(home: Home, nights: Sequence[Night]) -> None:
    def renumber(night: Night, row: Fields, rows_per_night: int) -> None:
        if "run" in row:
            row["run"] += night.index * len(night.flower_runs)
        if "number" in row and "attempts" not in row:  # a round's number is relative to its run
            row["number"] += night.index * rows_per_night

    with _database(home.store) as store:
        for table, condition in STORE_ROWS.items():
            _repeat_rows(store, table, condition, nights, renumber)
        store.execute("UPDATE totals SET value = value * ?", [len(nights)])


def _repeat_superlink(home: Home, nights: Sequence[Night]) -> None:
    def renumber(night: Night, row: Fields, rows_per_night: int) -> None:
        for column in row.keys() & FLOWER_IDS:
            row[column] = night.flower_id(row[column])
        if "id" in row:
            row["id"] += night.index * rows_per_night

    with _database(home.superlink / "state.db") as state:
        for table in FLOWER_TABLES:
            _repeat_rows(state, table, "true", nights, renumber)


def _repeat_rows(
    database: sqlite3.Connection,
    table: str,
    condition: str,
    nights: Sequence[Night],
    renumber: Callable[[Night, Fields, int], None],
) -> None:
    real_rows = [dict(row) for row in database.execute(f"DELETE FROM {table} WHERE {condition} RETURNING *")]
    insert = f"INSERT INTO {table} VALUES ({', '.join('?' * len(real_rows[0]))})"
    values = {value for row in real_rows for value in row.values()}
    for night in nights:
        converted = {value: night.value(value) for value in values}
        for real_row in real_rows:
            row = {column: converted[value] for column, value in real_row.items()}
            renumber(night, row, len(real_rows))
            database.execute(insert, list(row.values()))


def _derive_rows(home: Home, days: int, marks: dict[str, str]) -> None:
    """Store the audit log's chain, the sites' marks and usage, and the history of a fleet that was always online."""
    now_s = time.time()
    with contextlib.closing(home.open_store()) as store:
        with store.write() as session:
            chain = audit.INITIAL_CHAIN
            for row in list(audit.rows(session)):
                row.chain = chain = audit.link(row, chain)
            audit.verify(audit.rows(session))
            sites = session.scalars(select(Site)).all()
            for site in sites:
                site.ledger_marks = marks[site.id]
            for table in (AvailabilityBucket, RoundBucket, UsageSum):
                session.execute(delete(table))
            session.execute(update(Round).values(history_s=None))
            sample = availability_history.Sample([site.number for site in sites], [])
            for step_s in buckets.RETENTION_S:
                first_s = max(buckets.oldest_start(step_s, now_s), buckets.start_of(now_s - days * DAY_S, step_s))
                for start_s in range(first_s, int(now_s), step_s):
                    duration_s = min(step_s, int(now_s) - start_s)
                    availability_history.record(session, sample, start_s, duration_s, steps_s=[step_s])
        recorder = Recorder(store)
        while recorder.collect_rounds(now_s) or recorder._sum_usage():
            pass


def _repeat_privacy_ledger(home: SiteHome, nights: Sequence[Night]) -> list[Fields]:
    """Repeat the charges, and return the ledger's position after each."""
    path = home.secagg / ledger.FILE
    chain = path.read_text()
    entries = [entry for night in nights for entry in night.entries(chain) if "rho" in entry or not night.index]
    ends = _write_chain(path, entries)
    charges = [end for entry, end in zip(entries, ends, strict=True) if "rho" in entry]
    (home.secagg / ledger.HEAD).write_text(f"{len(ends)} {ends[-1]['check']}")
    ledger.Ledger(path).read()
    return [end | {"charges": number} for number, end in enumerate(charges, 1)]


def _repeat_egress_log(home: SiteHome, nights: Sequence[Night], charges: Sequence[Fields]) -> None:
    path = segment_path(home.egress, 1)
    chain = path.read_text()
    positions = iter(charges)

    def entries() -> Iterator[Fields]:
        replies = 0
        for night in nights:
            for entry in night.entries(chain):
                if "reply" in entry:
                    replies += 1
                    entry["reply"] = replies
                    entry.pop("state", None)
                    if "epsilon" in entry:
                        entry["state"] = {"ledgers": {"": next(positions)}}
                if "reply" in entry or not night.index:
                    yield entry

    _write_chain(path, entries(), first_seq=1, length=FULL)
    (home.egress / HEAD).write_bytes(Head().encode())
    with open_log(home.egress) as log:  # which verifies the entries, and adds them to the head
        if log.summary.charges != len(charges):
            raise RuntimeError(f"{path} has {log.summary.charges} of {len(charges)} charges")


def _repeat_run_records(home: SiteHome, nights: Sequence[Night]) -> None:
    """Repeat the entries of the secure aggregation ledger, and the studies that a site would still have."""
    path = home.secagg / "ledger.json"
    document = json.loads(path.read_text())
    document["runs"] = {night.text(run): entry for night in nights for run, entry in document["runs"].items()}
    path.write_text(json.dumps(document))
    for study in list(home.studies.iterdir()):
        for night in nights[-studies.RETAINED_S // DAY_S : -1]:
            copy = study.with_name(night.text(study.name))
            copy.write_text(night.text(study.read_text()))
            used_s = study.stat().st_mtime - night.days_ago * DAY_S
            os.utime(copy, (used_s, used_s))


def _write_chain(path: Path, entries: Iterable[Fields], *, first_seq: int = 0, length: int = SHORT) -> list[Fields]:
    """Write a hash-chained file, and return the position after each line."""
    ends: list[Fields] = []
    check = ""
    size_bytes = 0
    with path.open("wb") as file:
        for seq, entry in enumerate(entries, first_seq):
            line, check = encode_line(entry | {"seq": seq}, check, length)
            size_bytes += file.write(line)
            ends.append({"lines": len(ends) + 1, "bytes": size_bytes, "check": check})
    return ends


@contextlib.contextmanager
def _database(path: Path) -> Iterator[sqlite3.Connection]:
    with contextlib.closing(sqlite3.connect(path)) as database, database:
        database.row_factory = sqlite3.Row
        yield database
