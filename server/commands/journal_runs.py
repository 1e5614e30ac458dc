"""Reads journals as a centre would, for ``fl run compare`` and ``export``: through its views, on a temporary store."""

from __future__ import annotations

import contextlib
import dataclasses
import shutil
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from fl.errors import InputError
from fl.journal.event_log import EVENTS, SUBMITTING, load_config
from fl.report.analysis import AnalysisResult
from fl.system.files.file_errors import reading
from server import journals
from server.home import Home
from server.scheduler.recover import adopt
from server.store import Store
from server.views.page import find_run
from server.views.run import run_comparison, run_results, runs
from server.views.run.rounds import RoundRow, rounds


@dataclasses.dataclass(frozen=True, slots=True)
class JournalRuns:
    """The methods of ``Client`` that read a run."""

    store: Store
    home: Home
    names: list[str]

    def run(self, name: str) -> runs.RunDetail:
        with self.store.read() as session:
            return runs.run(session, time.time(), name)

    def rounds(self, name: str) -> list[RoundRow]:
        with self.store.read() as session:
            pages = [rounds(session, name)]
        while after := pages[-1].next:
            with self.store.read() as session:
                pages.append(rounds(session, name, after=after))
        return [row for page in pages for row in page.items]

    def curves(self, name: str) -> dict[str, list[tuple[int, float | None]]]:
        with self.store.read() as session:
            found = runs.curves(session, name)
        return {key: [(int(number or 0), value) for number, value in curve] for key, curve in found.items()}

    def compare(self, names: Sequence[str]) -> run_comparison.Compared:
        with self.store.read() as session:
            return run_comparison.compare(session, time.time(), names)

    def query_result(self, name: str) -> run_results.QueryResult:
        with self.store.read() as session:
            return run_results.query_result(session, self.home, find_run(session, name, None))

    def measured(self, name: str) -> dict[str, object]:
        return dict(self.query_result(name).result)

    def analysis_result(self, name: str) -> AnalysisResult:
        return AnalysisResult.from_dict(dataclasses.asdict(self.query_result(name)))


@contextlib.contextmanager
def opened(references: Sequence[str], folder: Path | None) -> Iterator[JournalRuns]:
    """Read journals without changing them. A reference is a path, or the name of a run in a local centre's ``folder``.

    Raises:
        InputError: If a reference is neither.
        JournalError: If a journal cannot be read.
    """
    found = _by_name(list(dict.fromkeys(_find(reference, folder) for reference in references)))
    with tempfile.TemporaryDirectory(prefix="fl-runs-") as scratch:
        home = Home(Path(scratch))
        for name, journal in found.items():
            (copy := home.runs / name).mkdir(parents=True)
            with reading(journal):
                for entry in journal.iterdir():
                    if entry.suffix == ".json":  # ingestion replaces the breakdown
                        shutil.copyfile(entry, copy / entry.name)
                    elif entry.name != SUBMITTING:  # adopt would skip the journal
                        (copy / entry.name).symlink_to(entry)
        with contextlib.closing(Store(home.path / "store.db")) as store:
            adopt(store, home.runs, with_models=False)
            yield JournalRuns(store, home, list(found))


def _find(reference: str, folder: Path | None) -> Path:
    for path in (Path(reference), *([folder / reference] if folder else [])):
        with reading(path):
            is_journal = (path / EVENTS).is_file()
        if is_journal:
            journals.read(path)  # these raise the errors for which adopt skips a journal
            load_config(path)
            return path.resolve()
    raise InputError(
        f"{reference} is not a journal", hint="give each run's directory, or its name if its centre is on this computer"
    )


def _by_name(paths: Sequence[Path]) -> Mapping[str, Path]:
    """Name each journal after its directory, with as many parents as it takes to tell all of them apart."""
    for depth in range(1, max(len(path.parts) for path in paths)):
        if len(named := {"-".join(path.parts[1:][-depth:])[-128:]: path for path in paths}) == len(paths):
            return named
    return {f"{number}-{path.name}"[:128]: path for number, path in enumerate(paths, 1)}
