"""The pipeline methods of ``Client``."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from fl.config import names
from server import views
from server.client.connection import Connection, T
from server.client.submission import size_query
from server.settings.submission import check_idempotency_key

APPLY_TIMEOUT_S = 300.0
"""The centre validates the run file of each of up to 500 pipelines."""


class PipelineMethods(Connection):
    """Pipelines and their executions. ``project`` is needed only if several of the user's projects have the name."""

    def pipelines(self, *, project: str | None = None) -> tuple[views.pipelines.PipelineRow, ...]:
        """List the pipelines with their conditions and latest executions."""
        return self._pipeline_request(tuple[views.pipelines.PipelineRow, ...], "GET", "/pipelines", project=project)

    def pipeline(self, name: str, *, project: str | None = None) -> views.pipelines.PipelineDetail:
        """Return a pipeline with its definition."""
        return self._pipeline_request(views.pipelines.PipelineDetail, "GET", _path(name), project=project)

    def executions(
        self, name: str | None = None, *, project: str | None = None, state: str | None = None, limit: int | None = None
    ) -> list[views.pipelines.ExecutionRow]:
        """List the executions of one pipeline or of all, newest first."""

        def get(kind: type[T], path: str, **page: Any) -> T:
            return self._pipeline_request(kind, "GET", path, pipeline=name, project=project, state=state, **page)

        return self._pages(views.pipelines.ExecutionRow, "/executions", limit, get=get)

    def execution(self, name: str, number: int, *, project: str | None = None) -> views.pipelines.ExecutionDetail:
        """Return an execution with its snapshot of the definition, and its gate's verdict."""
        path = f"{_path(name)}/executions/{number:d}"
        return self._pipeline_request(views.pipelines.ExecutionDetail, "GET", path, project=project)

    def apply_pipelines(
        self,
        definitions: Mapping[str, Mapping[str, Any]],
        *,
        project: str | None = None,
        source: str = "",
        revision: str = "",
        prune: bool = False,
        dry_run: bool = False,
        files: Mapping[str, str] | None = None,
    ) -> views.pipelines.Applied:
        """Create or update pipelines atomically. The user becomes their author.

        Args:
            definitions: The tables of each pipeline file by name, with ``run`` and ``gate`` inline.
            project: Their project; by default the user's only project, or ``default``.
            source: What manages these pipelines, such as a repository.
            revision: The source's revision.
            prune: Whether to delete the project's other pipelines of the same source.
            dry_run: Whether to only validate and report the changes.
            files: By name, the file to mention in errors.

        Raises:
            ConfigError: If any definition is invalid; the message has one line for each. Nothing is changed.
        """
        body: dict[str, Any] = {"pipelines": definitions, "project": project or "", "files": files or {}}
        body |= {"source": source, "revision": revision, "prune": prune, "dry_run": dry_run}
        query = size_query(*(tables.get("code") for tables in definitions.values() if isinstance(tables, Mapping)))
        return self._pipeline_request(views.pipelines.Applied, "POST", "/pipelines", body=body, **query)

    def delete_pipeline(self, name: str, *, project: str | None = None) -> None:
        """Delete a pipeline. An unfinished execution continues."""
        self._pipeline_request(type(None), "DELETE", _path(name), project=project)

    def trigger_pipeline(
        self, name: str, *, project: str | None = None, idempotency_key: str | None = None, force: bool = False
    ) -> views.pipelines.ExecutionRow:
        """Start an execution, or return the one that an earlier call with the same idempotency key started.

        With ``force``, the execution trains even if the data check finds too little new data.

        Raises:
            BusyError: If the pipeline is suspended, or an execution is running.
        """
        key, path = idempotency_key, f"{_path(name)}/trigger"
        if key is not None:
            check_idempotency_key(key, for_header=True)
        headers = {"Idempotency-Key": key} if key else None
        return self._pipeline_request(
            views.pipelines.ExecutionRow, "POST", path, headers=headers, project=project, force=force
        )

    def cancel_execution(
        self, name: str, number: int | None = None, *, project: str | None = None
    ) -> views.pipelines.ExecutionRow:
        """Cancel a pipeline's execution, by default the unfinished one, and stop its runs."""
        path = f"{_path(name)}/cancel"
        return self._pipeline_request(views.pipelines.ExecutionRow, "POST", path, project=project, number=number)

    def suspend_pipeline(self, name: str, *, project: str | None = None, reason: str = "") -> None:
        """Disable a pipeline's schedule and triggers. A running execution continues."""
        self._pipeline_request(type(None), "POST", f"{_path(name)}/suspend", project=project, reason=reason)

    def resume_pipeline(self, name: str, *, project: str | None = None) -> None:
        """End a pipeline's suspension. Its author stays the same."""
        self._pipeline_request(type(None), "POST", f"{_path(name)}/resume", project=project)

    def _pipeline_request(
        self,
        kind: type[T],
        method: str,
        path: str,
        *,
        body: Mapping[str, Any] | None = None,
        headers: Mapping[str, str] | None = None,
        **query: Any,
    ) -> T:
        params = {key: value for key, value in query.items() if value is not None}
        upload = {"json": body, "timeout": APPLY_TIMEOUT_S} if body else {}
        return self._request(kind, method, path, params=params, headers=headers, **upload)


def _path(name: str) -> str:
    return f"/pipelines/{names.PIPELINE.check(name)}"
