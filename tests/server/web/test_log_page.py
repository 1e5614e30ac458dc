"""A run's log in the dashboard and the API, with the time of each line."""

import time

from fl.journal import run_log
from server import web
from server.store.tables import Run
from tests.support import control_planes, seeds


def test_the_page_shows_the_last_lines_as_text_after_their_times(tmp_path):
    control_plane = control_planes.create(tmp_path)
    web.install(control_plane.app)
    seeds.fill(control_plane.store, tmp_path / "home/models", time.time())
    with control_plane.store.read() as session:
        journal = tmp_path / "home/runs" / session.get_one(Run, 1).name
    journal.mkdir(parents=True, exist_ok=True)
    texts = ["oldest", *["filler"] * 4999, "<b>newest</b>", "INFO HTTP Request: POST https://127.0.0.1"]
    run_log.replace(journal, [run_log.Line(86_400 * 10**6 + number, text) for number, text in enumerate(texts)])
    page = control_plane.client().get("/runs/1/log", headers={"accept": "text/html"}).text
    assert "1970-01-02 00:00:00</time> &lt;b&gt;newest&lt;/b&gt;\n</pre>" in page
    assert "oldest" not in page
    assert "last 5,000 of 5,001 lines" in page
    for timestamps, first in ((False, "oldest\n"), (True, "1970-01-02T00:00:00.000000Z oldest\n")):
        answer = control_plane.client().get("/api/v1/runs/1/log", params={"timestamps": timestamps})
        assert answer.json()["text"].startswith(first)
    control_plane.store.close()
