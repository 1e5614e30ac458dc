"""API routes for the files that a Flower app's ServerApp wrote."""

from __future__ import annotations

import contextlib
import urllib.parse
from collections.abc import Iterator
from pathlib import Path

from fastapi import APIRouter, Request
from fastapi.responses import StreamingResponse

from fl.errors import StorageError
from fl.system.files.file_errors import reading
from server.api.auth import SIGN_IN_HINT, CurrentUser, Viewer
from server.api.context import context_of
from server.api.errors import SignInError
from server.api.routes.runs import Limit, Name, visible_run
from server.store.tables import Run
from server.views.page import Page
from server.views.run import app_files as views

router = APIRouter(tags=["runs"])


class Download(StreamingResponse):
    """Content that a browser must save. As a page, an app's HTML or SVG could act with the user's session."""

    media_type = "application/octet-stream"


@router.get("/runs/{name}/files")
def list_run_files(
    request: Request, current: Viewer, name: Name, limit: Limit = 100, after: str = ""
) -> Page[views.RunFile]:
    """List the files that a Flower app's ServerApp wrote, sorted by path."""
    with _files_of(request, current, name) as (_, root):
        return views.page(root, limit, after)


@router.get("/runs/{name}/files.zip", response_class=Download)
def download_run_archive(request: Request, current: Viewer, name: Name) -> Download:
    """Download all files of a run as a ZIP archive, which the audit log records."""
    with _files_of(request, current, name) as (run, root):
        files = [file for file in views.walk(root) if not file.skipped]
    size_bytes = sum(file.size_bytes for file in files)
    context_of(request).actions.runs.record_download(current.actor, run, files=len(files), size_bytes=size_bytes)
    return Download(views.archive(root, files), headers=_headers(f"{run.name}.zip"))


@router.get("/runs/{name}/files/{path:path}", response_class=Download)
def download_run_file(request: Request, current: Viewer, name: Name, path: str) -> Download:
    """Download one file of a run, which the audit log records."""
    with _files_of(request, current, name) as (run, root), contextlib.ExitStack() as on_error:
        file, opened = views.open_file(root, path)
        on_error.enter_context(file)
        context_of(request).actions.runs.record_download(current.actor, run, path=path, size_bytes=opened.st_size)
        on_error.pop_all()
    headers = _headers(path.rpartition("/")[2]) | {"Content-Length": str(opened.st_size)}
    return Download(views.chunks(file, opened), headers=headers)


@contextlib.contextmanager
def _files_of(request: Request, current: CurrentUser, name: str) -> Iterator[tuple[Run, Path]]:
    if current.is_anonymous:
        raise SignInError("only users of a run's project have access to its files", hint=SIGN_IN_HINT)
    run = visible_run(request, current, name)
    with reading(f"the files of run {run.name}", StorageError):
        yield run, views.directory_of(context_of(request).home, run)


def _headers(file_name: str) -> dict[str, str]:
    quoted = urllib.parse.quote(file_name, safe="")
    return {
        "Content-Disposition": f"attachment; filename=\"{quoted}\"; filename*=UTF-8''{quoted}",
        "Content-Security-Policy": "default-src 'none'; frame-ancestors 'none'; sandbox",
        "X-Accel-Buffering": "no",
    }
