"""A real runner runs apps as under Flower's executor, isolated from each other."""

import hashlib
import io
import zipfile
from pathlib import Path

import numpy as np
import pytest
from flwr.app import ArrayRecord, RecordDict

from edge.runner.task.clientapp import AppError, unpack
from tests.support.policies import OPEN, opened
from tests.support.probe_apps import PROJECT, app_of
from tests.support.waiting import wait_until

ECHO = """
import os
IMPORTED_BY = os.getpid()
@app.train()
def train(message, context):
    counter = context.state.setdefault("counter", ConfigRecord({"n": 0}))
    counter["n"] += 1
    print("the app says hello")
    return reply(message, n=counter["n"], pid=os.getpid(), imported_by=IMPORTED_BY, offset=context.run_config["offset"])
"""


def answer_of(message):
    assert not message.has_error(), message.error
    return dict(message.content["answer"])


def test_tasks_of_an_app_are_forks_of_one_process_that_imported_it(site):
    first, second = (answer_of(site.ask(app_of(ECHO))) for _ in range(2))
    assert first["imported_by"] == second["imported_by"]
    assert first["imported_by"] in site.children()
    assert len({first["pid"], second["pid"], first["imported_by"]}) == 3


def test_a_run_keeps_its_context_and_another_run_has_its_own(site):
    fab = app_of(ECHO)
    counts = [answer_of(site.ask(fab, run_id=run))["n"] for run in (11, 12, 11, 12, 11)]
    assert counts == [1, 1, 2, 2, 3]


def test_the_app_has_its_run_config_and_its_output_is_in_the_sites_log(site):
    assert answer_of(site.ask(app_of(ECHO)))["offset"] == 0
    assert "the app says hello" in site.log.read_text()
    assert ", train: answered by app" in site.log.read_text()


def test_arrays_go_in_and_come_back(site):
    app = """
import numpy
from flwr.app import ArrayRecord
@app.train()
def train(message, context):
    doubled = ArrayRecord([numpy.asarray(2 * array) for array in message.content["weights"].to_numpy_ndarrays()])
    return Message(RecordDict({"weights": doubled}), reply_to=message)
"""
    arrays = [np.arange(12, dtype=np.float32).reshape(3, 4), np.array(2.5), np.zeros(0), np.arange(800_000.0)]
    got = site.ask(app_of(app), RecordDict({"weights": ArrayRecord(arrays)})).content["weights"].to_numpy_ndarrays()
    for sent, received in zip(arrays, got, strict=True):
        np.testing.assert_array_equal(received, 2 * sent)
        assert received.dtype == sent.dtype


def test_apps_with_modules_of_one_name_do_not_mix(site):
    body = """
import helper
@app.train()
def train(message, context):
    import late_helper
    return reply(message, version=helper.VERSION, late=late_helper.VERSION)
"""
    fabs = [app_of(body, helper=f"VERSION = {n}", late_helper=f"VERSION = {n}") for n in range(3)]
    for n in (0, 1, 2, 0, 2, 1, 1):
        assert answer_of(site.ask(fabs[n])) == {"version": n, "late": n}
    wait_until(lambda: len(site.children()) == 3)  # the runner and two zygotes


def test_without_warm_apps_each_task_imports_the_app_itself(make_site):
    site = make_site(warm_apps=0)
    for _ in range(2):
        got = answer_of(site.ask(app_of(ECHO)))
        assert got["imported_by"] == got["pid"]


def test_a_lazily_imported_module_is_preloaded_for_the_next_task(site):
    app = """
import sys
@app.train()
def train(message, context):
    known = "wave" in sys.modules
    import wave
    return reply(message, known=known)
"""
    assert [answer_of(site.ask(app_of(app)))["known"] for _ in range(2)] == [False, True]


@pytest.mark.parametrize(
    ("at_import", "cause"),
    [
        ("import threading; threading.Thread(target=threading.Event().wait, daemon=True).start()", "threads"),
        ("import random; LUCK = random.Random(1)", "random generator"),
        ("import numpy; LUCK = numpy.random.default_rng()", "random generator"),
    ],
)
def test_an_app_that_cannot_be_forked_is_imported_in_each_task(site, at_import, cause):
    fab = app_of(at_import + ECHO)
    for _ in range(2):
        got = answer_of(site.ask(fab))
        assert got["imported_by"] == got["pid"]
    assert f"is imported again in each task: it {'starts' if cause == 'threads' else 'holds a'}" in site.log.read_text()
    assert cause in site.log.read_text()


def test_an_app_with_pandas_is_forked_and_its_tables_are_read_with_all_threads(site):
    """The allocator of pyarrow, which pandas loads, has a thread of its own otherwise."""
    app = """
import os
import pandas, pyarrow
IMPORTED_BY = os.getpid()
@app.train()
def train(message, context):
    file = "table.parquet"
    pandas.DataFrame({"name": ["a", "b"] * 5000, "size": range(10000)}).to_parquet(file)
    sizes = pandas.read_parquet(file).groupby("name")["size"].sum()
    return reply(message, imported_by=IMPORTED_BY, b=int(sizes["b"]), threads=pyarrow.cpu_count())
"""
    first, second = (answer_of(site.ask(app_of(app))) for _ in range(2))
    assert first == second == {"imported_by": first["imported_by"], "b": 25_000_000, "threads": 3}
    assert first["imported_by"] in site.children()


def test_a_lazily_imported_module_is_not_preloaded_if_it_starts_threads(site):
    late = "import threading; threading.Thread(target=threading.Event().wait, daemon=True).start()"
    app = """
@app.train()
def train(message, context):
    import late
    return reply(message, fine=True)
"""
    for _ in range(3):
        assert answer_of(site.ask(app_of(app, late=late)))["fine"]
    assert "cannot be preloaded: it starts threads" in site.log.read_text()


def test_processes_that_a_task_leaves_behind_are_ended(site):
    app = """
import subprocess
@app.train()
def train(message, context):
    return reply(message, pid=subprocess.Popen(["sleep", "1000"], start_new_session=True).pid)
"""
    pid = answer_of(site.ask(app_of(app)))["pid"]
    wait_until(lambda: not Path(f"/proc/{pid}").exists())


def test_an_apps_exit_handlers_run(unconfined_site, tmp_path):
    site = unconfined_site
    app = f"""
import atexit, pathlib
@app.train()
def train(message, context):
    atexit.register(pathlib.Path({str(tmp_path / "done")!r}).touch)
    return reply(message, fine=True)
"""
    assert answer_of(site.ask(app_of(app)))["fine"]
    wait_until((tmp_path / "done").exists)


def test_compute_threads_are_those_that_were_asked_for(site):
    app = """
import os
import numpy, threadpoolctl
@app.train()
def train(message, context):
    pools = {pool["num_threads"] for pool in threadpoolctl.threadpool_info()}
    return reply(message, pools=sorted(pools), variable=os.environ["OMP_NUM_THREADS"])
"""
    assert answer_of(site.ask(app_of(app))) == {"pools": [3], "variable": "3"}


def test_an_app_that_the_owner_has_not_allowed_is_refused_with_its_digest(site):
    allowed, other = app_of(ECHO), app_of(ECHO + "# changed")
    policy = site.policy
    policy.write_text(opened(f'[apps]\nallow = ["{hashlib.sha256(allowed).hexdigest()}"]\n'))
    assert not site.ask(allowed).has_error()
    error = site.ask(other).error
    assert error.code == 6
    assert hashlib.sha256(other).hexdigest() in error.reason
    policy.write_text("[apps]\npermit = []\n")
    assert "policy file cannot be used" in site.ask(allowed).error.reason
    policy.write_text(opened("[limits]\ngpu_minutes_per_day = 0\n"))
    assert "gpu_minutes_per_day are spent" in site.ask(allowed).error.reason
    policy.unlink()
    assert "policy file cannot be used" in site.ask(allowed).error.reason
    policy.write_text(OPEN)
    assert not site.ask(allowed).has_error()


def test_an_app_that_cannot_be_unpacked_is_refused(site, tmp_path):
    fab = io.BytesIO()
    with zipfile.ZipFile(fab, "w") as archive:
        archive.writestr("pyproject.toml", PROJECT)
    error = site.ask(fab.getvalue()).error
    assert error.code == 7
    assert "cannot be unpacked: FAB file has incorrect format" in error.reason
    with pytest.raises(AppError, match="does not match the digest 000"):
        unpack(app_of(ECHO), "0" * 64, tmp_path)
    with pytest.raises(AppError, match="cannot be unpacked"):
        unpack(b"no zip", hashlib.sha256(b"no zip").hexdigest(), tmp_path)


def test_a_message_whose_run_ended_during_its_download_does_not_block_the_next(site):
    message = site.node.pack(app_of(ECHO), RecordDict({"weights": ArrayRecord([np.arange(100_000)])}), run_id=21)
    (site.home / "files" / message.object_file.digest).unlink()
    site.node.put(message)
    wait_until((site.work / "received.parcel.part").exists, otherwise="the runner did not take the task")
    site.node.inbox.end_run(21)
    site.wait_said("run 21, train: cancelled by the centre")
    assert answer_of(site.ask(app_of(ECHO), run_id=22))["n"] == 1
    assert not site.node.has_reply()
