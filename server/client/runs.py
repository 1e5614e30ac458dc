"""The run methods of ``Client``."""

from __future__ import annotations

import base64
import dataclasses
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Unpack

import httpx

from server import views
from server.client.connection import Connection, segment
from server.client.parameters import AppFields, FacetQuery, RunFields, RunQuery, TimelineQuery, UsageQuery
from server.client.submission import as_written, size_query

if TYPE_CHECKING:
    from fl.report.analysis import AnalysisResult
    from server.views.run.app_files import RunFile
    from server.views.run.journal import JournalCopy


@dataclasses.dataclass(frozen=True, slots=True)
class Log:
    """Log output of a run's ServerApp."""

    text: str
    after: float
    is_finished: bool


@dataclasses.dataclass(frozen=True, slots=True)
class RunState:
    """A run's state and its status text."""

    state: str
    words: str
    condition: str


class RunMethods(Connection):
    """Runs, their results and the queue."""

    def runs(self, *, limit: int | None = None, **wanted: Unpack[RunQuery]) -> list[views.runs.RunRow]:
        """Return the runs of all pages, by default newest first.

        Keyword arguments are the query parameters of ``/runs``, such as ``tag="baseline"`` and ``sort="accuracy"``.
        """
        return self._pages(views.runs.RunRow, "/runs", limit, **wanted)

    def run_facets(self, **wanted: Unpack[FacetQuery]) -> views.run_list.Facets:
        """Count runs by category and tag, and list their metrics; keyword arguments are the filters of ``/runs``."""
        return self._get(views.run_list.Facets, "/run-facets", **wanted)

    def run(self, name: str) -> views.runs.RunDetail:
        """Return the details of a run."""
        return self._get(views.runs.RunDetail, f"/runs/{segment(name)}")

    def run_state(self, name: str) -> RunState:
        """Return a run's state, without the half second that ``run`` needs to import its result types."""
        row = self._get(dict[str, Any], f"/runs/{segment(name)}")["row"]
        return RunState(row["state"], row["words"], row["condition"])

    def rounds(self, name: str, *, limit: int | None = None) -> list[views.rounds.RoundRow]:
        """Return the rounds of a run, newest first."""
        return self._pages(views.rounds.RoundRow, f"/runs/{segment(name)}/rounds", limit)

    def timeline(self, name: str, **wanted: Unpack[TimelineQuery]) -> views.rounds.Timeline:
        """Return each site's activity in a range of rounds."""
        return self._get(views.rounds.Timeline, f"/runs/{segment(name)}/timeline", **wanted)

    def curves(self, name: str) -> dict[str, list[tuple[int, float | None]]]:
        """Return metrics per round, keyed by ``place/metric``."""
        return self._get(dict[str, list[tuple[int, float | None]]], f"/runs/{segment(name)}/curves")

    def measured(self, name: str) -> dict[str, Any]:
        """Return the result of a federated analytics or evaluation run."""
        return self._get(dict[str, Any], f"/runs/{segment(name)}/measured")

    def query_result(self, name: str) -> views.run_results.QueryResult:
        """Return the result of a query, with the models that it was about."""
        return self._get(views.run_results.QueryResult, f"/runs/{segment(name)}/result")

    def analysis_result(self, name: str) -> AnalysisResult:
        """Return the result of a completed analysis, such as a regression.

        Raises:
            ConfigError: If the run is not an analysis, or has no result yet.
        """
        from fl.report.analysis import AnalysisResult

        return AnalysisResult.from_dict(self._get(dict[str, Any], f"/runs/{segment(name)}/result"))

    def breakdown(self, name: str) -> views.run_results.Breakdown:
        """Return each site's outcome in each round, and the range of each metric over the sites."""
        return self._get(views.run_results.Breakdown, f"/runs/{segment(name)}/breakdown")

    def queue(self) -> tuple[views.queue.Queued, ...]:
        """Return the queued runs in start order."""
        return self._get(tuple[views.queue.Queued, ...], "/queue")

    def compare(self, names: Sequence[str]) -> views.run_comparison.Compared:
        """Compare the settings, curves and resource usage of runs."""
        return self._get(views.run_comparison.Compared, "/compare", run=list(names))

    def usage(self, **wanted: Unpack[UsageQuery]) -> tuple[views.usage.UsageRow, ...]:
        """Return resource usage; keyword arguments are the query parameters of ``/usage``."""
        return self._get(tuple[views.usage.UsageRow, ...], "/usage", **wanted)

    def log(self, name: str, *, after: float = 0.0, timestamps: bool = False) -> Log:
        """Return the log of a run's ServerApp since the Unix time ``after``, optionally with each line's time."""
        return self._get(Log, f"/runs/{segment(name)}/log", after=after, timestamps=timestamps)

    def run_files(self, name: str, *, limit: int | None = None) -> list[RunFile]:
        """Return the files that a Flower app's ServerApp wrote, sorted by path."""
        from server.views.run.app_files import RunFile

        return self._pages(RunFile, f"/runs/{segment(name)}/files", limit)

    def download_run_file(self, name: str, path: str) -> Iterator[bytes]:
        """Yield one of a run's files in chunks. The centre audits the download."""
        url = f"/runs/{segment(name)}/files/{'/'.join(map(segment, path.split('/')))}"
        with self._errors(), self._http.stream("GET", url) as response:
            yield from self._check(response).iter_bytes(1 << 20)

    def start_run(self, **wanted: Unpack[RunFields]) -> str:
        """Start a run and return its name; keyword arguments are the body of ``POST /runs``.

        With ``idempotency_key``, repeating the call returns the same run.
        """
        path = str(httpx.URL("/runs", params=size_query(wanted.get("upload"))))
        return str(self._change("POST", path, as_written(wanted))["name"])

    def start_app(
        self,
        directory: Path | str,
        run_config: Mapping[str, bool | int | float | str] | None = None,
        **wanted: Unpack[AppFields],
    ) -> str:
        """Start a Flower app and return the run's name.

        The local operator's app is read from its directory. Any other user's is uploaded, which needs the permission
        ``submit-code``, and its ServerApp runs confined.

        Args:
            directory: The app, with its ``pyproject.toml``.
            run_config: Overrides of the app's run config.
            wanted: Further fields of ``POST /apps``, such as ``project``, ``sites``, ``dataset`` and ``purpose``.

        Raises:
            ConfigError: If the directory is not a Flower app, or exceeds the limits of an upload.
            RefusedError: If the user may not submit code.
        """
        directory = Path(directory)
        body: AppFields = {"app_config": dict(run_config or {}), **wanted}
        if self.me().name == "local":
            return self.start_run(app=str(directory.resolve()), **body)
        from server.flower import fab

        bundle, _, _ = fab.uploaded(fab.from_directory(directory), body["app_config"])
        return str(self._change("POST", "/apps", {"bundle": base64.b64encode(bundle).decode(), **body})["name"])

    def change_run(self, name: str, what: str, *, reset_missing_state: bool = False) -> str:
        """``pause``, ``stop`` or ``resume`` a run. Returns its name.

        With ``reset_missing_state``, a site of a resumed run that lacks its state continues with an empty one.
        """
        params = {"reset_missing_state": True} if reset_missing_state else {}
        return self._request(dict[str, str], "POST", f"/runs/{segment(name)}/{what}", params=params)["name"]

    def tag_run(self, name: str, add: Sequence[str] = (), *, remove: Sequence[str] = ()) -> views.run_tags.TagsAndNote:
        """Add and remove tags of a run. The tag ``keep`` protects it from the retention policy."""
        body = {"add_tags": views.run_tags.normalise_tags(add), "remove_tags": views.run_tags.normalise_tags(remove)}
        return self._edit_run(name, body)

    def continue_run_without(self, name: str, sites: Sequence[str]) -> str:
        """Stop waiting for these sites after a run's last round. Returns its name."""
        return str(self._change("POST", f"/runs/{segment(name)}/continue-without", {"sites": list(sites)})["name"])

    def set_run_note(self, name: str, note: str) -> views.run_tags.TagsAndNote:
        """Replace a run's note; an empty one removes it."""
        return self._edit_run(name, {"note": note})

    def _journal(self, name: str) -> JournalCopy:
        from server.views.run.journal import JournalCopy

        return self._get(JournalCopy, f"/runs/{segment(name)}/journal")

    def _edit_run(self, name: str, body: Mapping[str, Any]) -> views.run_tags.TagsAndNote:
        return self._request(views.run_tags.TagsAndNote, "PATCH", f"/runs/{segment(name)}", json=body)
