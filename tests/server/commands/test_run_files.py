"""A Flower app's files in the commands, the API, the dashboard and ``flwr pull``."""

import contextlib
import html
import io
import json
import os
import re
import tracemalloc
import zipfile
from pathlib import Path

import pytest
from flwr.proto import control_pb2 as pb
from sqlalchemy import select
from typer.testing import CliRunner

from fl.errors import BusyError, InputError
from server import web
from server.client import Client
from server.commands import connect, run
from server.retention.deletion import describe_run
from server.store.tables import Audit
from server.views.disk import remaining_bytes
from server.views.page import NotFoundError
from server.views.run import app_files
from tests.support import control_planes

API = "/api/v1/runs/app/files"
CONTENT = {
    '<b>"é #?%.html': b"<script>alert(1)</script>",
    "empty": b"",
    "plots/a/loss.svg": b"<svg/>",
    "plots/b.svg": b"<svg></svg>",
    "plots.pt": bytes(range(251)) * 5000,
}
SKIPPED = {
    "..\\x": "unsupported path",
    "folder": "symbolic link",
    "link": "symbolic link",
    "pipe": "special file",
    "x ": "unsupported path",
}


@pytest.fixture(scope="module")
def centre(tmp_path_factory):
    made = control_planes.create(tmp_path_factory.mktemp("files"), access={"anonymous_view": True})
    web.install(made.app)
    made.run = control_planes.a_run("app", kind="app", project="xray", state="completed", config="{}")
    with made.store.write() as session:
        session.add_all([made.run, control_planes.a_run("plain", project="xray")])
    root = made.actions.home.runs / "app" / "files"
    (root / "plots/a").mkdir(parents=True)
    for path, content in {**CONTENT, "../seed": b"secret", "..\\x": b"", os.fsdecode(b"x\xff"): b""}.items():
        (root / path).write_bytes(content)
    os.utime(root / "empty", (0, 0))
    (root / "link").symlink_to("../seed")
    (root / "folder").symlink_to("..")
    os.mkfifo(root / "pipe")
    made.http = made.user("bob", "viewer", ["xray"])
    yield made
    made.store.close()


@pytest.fixture
def fl(centre, monkeypatch, tmp_path):
    url, token = "https://fl.example.org", centre.http.headers["authorization"].split()[1]
    client = Client(url, token, transport=centre.http._transport)
    monkeypatch.setattr(connect, "optional_client", lambda *_, **__: contextlib.nullcontext(client))
    monkeypatch.chdir(tmp_path)
    return lambda line: CliRunner().invoke(run.app, f"{line} --server {url}", catch_exceptions=False).stdout


def contents(folder):
    return {str(path.relative_to(folder)): path.read_bytes() for path in Path(folder).rglob("*") if path.is_file()}


def downloads(centre):
    with centre.store.read() as session:
        rows = session.scalars(select(Audit).where(Audit.action == "run.download").order_by(Audit.number))
        return [(row.who, row.subject, json.loads(row.after)) for row in rows]


def test_a_remote_viewer_finds_and_downloads_the_files(centre, fl):
    assert "fl run download app" in fl("show app")
    assert re.search(r"plots.pt +1.2 MiB", fl("files app"))
    assert json.loads(fl("download 1 --json"))["skipped"] == SKIPPED
    assert contents("app") == CONTENT
    assert downloads(centre)[-1] == ("bob", "app", {"project": "xray", "path": "plots.pt", "size_bytes": 1_255_000})
    fl("download app plots/ empty --out some")
    assert set(contents("some")) == {"empty", "plots/a/loss.svg", "plots/b.svg"}


def test_a_refused_download_writes_nothing(fl):
    Path("app").mkdir()
    Path("app/plots.pt").write_bytes(b"mine")
    Path("linked").mkdir()
    Path("linked/plots").symlink_to("../app")
    for line, message in {
        "app": "already exists",
        "app empty link": "no file link",
        "app --out linked --overwrite": "outside linked",
        "plain": "not a Flower app",
    }.items():
        with pytest.raises(InputError, match=message):
            fl(f"download {line}")
    assert contents("app") == {"plots.pt": b"mine"}
    fl("download app --overwrite")
    assert contents("app") == CONTENT


def test_pages_list_each_file_once(centre):
    paths, page = [], {"next": ""}
    while page["next"] is not None:
        page = centre.http.get(API, params={"limit": 1, "after": page["next"]}).json()
        paths += [file["path"] for file in page["items"]]
    assert sorted(paths) == sorted([*CONTENT, *SKIPPED])
    assert centre.http.get(f"{API}?after=x").status_code == 422


def test_the_dashboard_links_to_files_that_a_browser_does_not_render(centre):
    assert 'href="/runs/app/files"' in centre.http.get("/runs/app").text
    page = centre.http.get("/runs/app/files").text
    links = re.findall(rf'href="({API}/[^"]+)">([^<]+)</a>', page)
    responses = {html.unescape(name): centre.http.get(url) for url, name in links}
    assert {name: response.content for name, response in responses.items()} == CONTENT
    for response in responses.values():
        assert response.headers["content-type"] == "application/octet-stream"
        assert response.headers["content-disposition"].startswith("attachment;")
        assert response.headers["x-content-type-options"] == "nosniff"


def test_flwr_pull_gets_the_url_of_an_audited_archive(centre):
    request = pb.PullArtifactsRequest(run_id=1).SerializeToString()
    answer = centre.http.post("/v1/control/pull-artifacts", content=request)
    url = pb.PullArtifactsResponse.FromString(answer.content).url
    with zipfile.ZipFile(io.BytesIO(centre.http.get(url).content)) as archive:
        assert {name: archive.read(name) for name in archive.namelist()} == CONTENT
    assert downloads(centre)[-1][2]["files"] == len(CONTENT)
    assert centre.client(None).get(url, headers={"accept": "text/html"}).url.path == "/sign-in"


def test_only_regular_files_are_served_and_only_to_the_project(centre):
    before, outsider = downloads(centre), centre.user("eve", "operator", ["sepsis"])
    seed = centre.actions.home.runs / "app/seed"
    for path in ("link", "folder/seed", "pipe", "pipe/x", "plots", "..%2Fseed", seed, "%00", "x" * 300, ""):
        assert centre.http.get(f"{API}/{path}").status_code == 404, path
    for url in (API, f"{API}.zip", f"{API}/empty", "/runs/app/files", "/runs/app/files.zip"):
        assert (outsider.get(url).status_code, centre.client(None).get(url).status_code) == (404, 401)
    assert downloads(centre) == before


def test_an_archive_is_streamed_and_ends_if_a_file_changes(tmp_path):
    (path := tmp_path / "model").touch()
    os.truncate(path, 2**25)
    files = list(app_files.walk(tmp_path))
    tracemalloc.start()
    try:
        assert sum(map(len, app_files.archive(tmp_path, files))) > 2**25
        assert tracemalloc.get_traced_memory()[1] < 2**23
    finally:
        tracemalloc.stop()
    next(stream := app_files.archive(tmp_path, files))
    os.utime(path, (1, 1))
    with pytest.raises(BusyError):
        next(stream)
    path.unlink()
    path.symlink_to(__file__)
    with pytest.raises(NotFoundError):
        next(app_files.archive(tmp_path, files))


def test_files_count_towards_a_deletion_and_growing_ones_towards_the_disk_alert(centre, tmp_path):
    assert describe_run(centre.actions.home, centre.run, []).freed_bytes >= sum(map(len, CONTENT.values()))
    (tmp_path / "files").mkdir()
    with centre.store.write() as session:
        session.add(row := control_planes.a_run("growing", kind="app", rounds_done=6, rounds_wanted=16))
        session.flush()
        for number in range(1, 7):
            session.add(control_planes.a_round(row.number, number, opened_s=10 * number, received_bytes=0))
            for path in (tmp_path / "files/last", tmp_path / f"files/round-{number}"):
                path.write_bytes(bytes(1000))
                os.utime(path, (0, 10 * number + 5))
        session.flush()
        assert remaining_bytes(session, row, tmp_path) == 10 * 1000


def test_an_app_without_files_is_not_sent_to_their_list(centre, fl):
    with centre.store.write() as session:
        session.add(control_planes.a_run("silent", kind="app", project="xray", state="completed", config="{}"))
    with pytest.raises(InputError, match="has no files to download") as raised:
        fl("download silent")
    assert "its ServerApp wrote none" in raised.value.hint
