"""A real runner keeps one process for a run, within the owner's limits. ``/dev/full`` stands in for a GPU."""

import datetime
import hashlib
import itertools
import json
import os
import random
import signal
import time

import numpy as np
import psutil
import pytest
from flwr.app import ConfigRecord, RecordDict

from edge.home import Home
from edge.link import show
from edge.link.status import VERSION
from edge.owner.approvals import decisions, store
from edge.spool import datagrams, studies
from fl.flower.node import STAGE_RECORD
from fl.flower.wire import bundles
from fl.policy.loader import Policy
from fl.protocol.study import Study
from tests.support.policies import opened
from tests.support.probe_apps import HEAD, PROJECT
from tests.support.runner import sites
from tests.support.waiting import wait_until

RUNNER = """
from edge.runner.executors.warm import threads
threads.limit_to_one()
from edge.runner.executors import loaded_runs
from edge.runner.executors.warm import limits
limits.GPU_DEVICES = ("/dev/full",)
loaded_runs.STORE_EVERY_S = 1.0
import runpy
runpy.run_module("edge.runner", run_name="__main__")
"""
APP = """
import os, random, subprocess, sys, threading, time, numpy
{at_import}
def compute(seconds):
    until = time.process_time() + seconds
    while time.process_time() < until:
        pass
def worker(name, mib=0):
    if (pid := os.fork()) == 0:
        __import__("fl.system.machine.portable").system.machine.portable.set_process_name(name)
        held = b"x" * (mib << 20)
        time.sleep(100)
    return pid
@app.train()
def train(message, context):
    exec("value = 0\\n" + message.content["question"]["code"], globals())
    return reply(message, pid=os.getpid(), value=value)
"""
USE_GPU = "gpu = open('/dev/full')"
DRAW = "value = [random.random(), numpy.random.random()]"
FROM_SEED_77 = [random.Random(77).random(), np.random.RandomState(77).random()]
_run_ids = itertools.count(100)


class Run:
    """A run of an app that executes the code in its messages."""

    def __init__(self, site, at_import="", *, keep_loaded=True, **modules):
        self.site = site
        self.id = next(_run_ids)
        self.name = f"run-{self.id}"
        project = f"{PROJECT}[tool.fedfleet]\nkeep_loaded = {json.dumps(keep_loaded)}\n"
        modules |= {"probe_app": HEAD + APP.format(at_import=at_import), "probe_server": ""}
        files = {f"{name}.py": text.encode() for name, text in modules.items()}
        self.bundle = bundles.pack({"pyproject.toml": project.encode(), **files})
        studies.store(Home(site.home), self.id, Study(run=self.name))

    def send(self, code="", **stage):
        content = RecordDict({"question": ConfigRecord({"code": code}), STAGE_RECORD: ConfigRecord(stage)})
        return self.site.deliver(self.bundle, content, run_id=self.id)

    def ask(self, code="", **stage):
        self.send(code, **stage)
        reply = self.site.node.take()
        assert not reply.has_error(), reply.error
        return dict(reply.content["answer"])

    def pid(self, code="", **stage):
        return self.ask(code, **stage)["pid"]

    def failure(self, code=""):
        self.send(code)
        return self.site.node.take().error.reason


def start(make, **settings):
    site = make(start=False, **settings)
    site.start(script=RUNNER)
    return site


@pytest.fixture(scope="module")
def dedicated(tmp_path_factory):
    with sites(tmp_path_factory.mktemp("dedicated")) as make:
        yield start(make, idle_s=600, memory_mib=500, code_paths=[str(tmp_path_factory.getbasetemp())])


@pytest.fixture
def site(dedicated):
    dedicated.policy.write_text(opened("[limits]\ngpu_minutes_per_day = 60"))
    yield dedicated
    for run in (Home(dedicated.home).inbox / "runs").glob("*"):
        dedicated.node.inbox.end_run(int(run.name))
    wait_until(lambda: not any(map(dedicated.children, dedicated.children())))


def await_exit(*pids):
    wait_until(lambda: not any(map(psutil.pid_exists, pids)), 30, "a process is left")


def status(site):
    home = Home(site.home)
    link = {"site": "probe", "state": "connected", "waits_for": "", "at_s": time.time(), "pid": os.getpid()}
    home.status.write_text(json.dumps(link | {"version": VERSION}))
    return dict(show.rows(show.status_now(home), time.time()))


def gpu_s(site):
    usage = Home(site.home).usage
    return json.loads(usage.read_text())["gpu_s"] if usage.exists() else 0.0


def test_alternating_runs_each_keep_a_process_until_they_end(site):
    first, second, unkept = Run(site), Run(site), Run(site, keep_loaded=False)
    pids = [[run.pid() for run in (first, second, unkept)] for _ in range(3)]
    assert [len(set(of_run)) for of_run in zip(*pids, strict=True)] == [1, 1, 3]
    assert len(set(pids[0])) == 3
    child = first.ask("value = worker('persistent')")["value"]
    assert first.pid() == pids[0][0]
    site.node.inbox.end_run(first.id)
    await_exit(pids[0][0], child)
    assert second.pid() == pids[0][1]


def test_a_process_stays_unless_more_than_warm_apps_other_runs_have_one(make_site):
    site = make_site()
    runs = [Run(site, f"APP = {number}") for number in range(5)]
    pids = [run.pid() for run in runs[:4]]
    assert [run.pid() for run in runs[:4]] == pids
    runs[4].pid()
    wait_until(lambda: sum(map(psutil.pid_exists, pids)) == 3)
    assert site.log.read_text().count("more than warm_apps other runs") == 1
    assert "zygote was discarded" not in site.log.read_text()


def test_the_centres_answer_ends_the_process_of_a_run_whose_end_the_site_has_missed(site):
    run = Run(site)
    pid = run.pid()
    time.sleep(1.1)
    assert run.pid() == pid
    datagrams.send(Home(site.home).runner_socket, {"quiet_run": run.id, "continues": False})
    await_exit(pid)


def test_a_dead_process_is_replaced_but_a_request_never_runs_twice(site):
    run = Run(site)
    os.kill(run.pid(), signal.SIGKILL)
    os.kill(psutil.Process(run.pid()).ppid(), signal.SIGKILL)
    time.sleep(0.2)
    pid = run.pid()
    os.kill(pid, signal.SIGSTOP)
    run.send()
    time.sleep(0.5)
    os.kill(pid, signal.SIGKILL)
    assert site.node.take().content["answer"]["pid"] != pid
    assert "before it answered" in run.failure("open('calls', 'a').write('x'); worker('w'); os._exit(3)")
    assert (site.home / f"runs/{run.id}/calls").read_text() == "x"


def test_a_cancelled_task_leaves_no_worker(site):
    run = Run(site)
    process = psutil.Process(run.pid())
    message_id = run.send("worker('fl-loader'); time.sleep(100)")
    wait_until(process.children)
    (worker,) = process.children()
    site.node.inbox.cancel(message_id)
    await_exit(process.pid, worker.pid)


def test_orphans_that_have_exited_do_not_accumulate(site):
    run = Run(site)
    pid = run.pid("os.system('true &')")
    assert run.pid("os.popen('for n in $(seq 120); do (sleep 0.2 &); done').read()") == pid
    await_exit(pid)
    assert run.pid() != pid


def test_after_a_private_request_each_one_gets_a_new_process(site):
    run = Run(site)
    assert len({run.pid(), run.pid(stage="advertise", privacy="{}"), run.pid(), run.pid()}) == 4
    wait_until(lambda: "differential privacy" in status(site).get("not kept", ""))


@pytest.mark.extended
def test_the_processor_limit_applies_to_each_request_to_children_and_between_requests(make_site):
    run = Run(start(make_site, cpu_s=1))
    assert len({run.pid("compute(0.6)") for _ in range(3)}) == 1
    assert "the 1 s of processor time" in run.failure("compute(100)")
    assert "the 1 s of processor time" in run.failure("os.wait() if os.fork() else compute(100)")
    await_exit(run.pid("threading.Thread(target=compute, args=[100]).start()"))
    await_exit(run.pid("os.system('while :; do :; done &')"))


def test_shared_pages_count_once_and_other_runs_and_loaders_go_before_the_task(site):
    other, run = Run(site), Run(site)
    other_pid = other.pid("held = b'x' * (200 << 20); time.sleep(0.6)")
    pid = run.pid("held = b'x' * (250 << 20); [worker('user') for _ in range(4)]; time.sleep(1)")
    await_exit(other_pid)
    assert run.ask("value = os.waitpid(worker('fl-loader', 300), 0)[1]") == {"pid": pid, "value": signal.SIGKILL}
    assert "the site allows 500 MiB" in run.failure("os.waitpid(worker('user', 300), 0)")
    await_exit(run.pid("threading.Timer(0.5, lambda: globals().update(held=b'x' * (500 << 20))).start()"))


def test_shared_pages_count_again_once_a_child_writes_to_them(site):
    code = "held = numpy.ones(300 << 20, 'u1')\nif not os.fork(): time.sleep(1); held += 1\ntime.sleep(100)"
    assert "the site allows 500 MiB" in Run(site).failure(code)


@pytest.mark.extended
def test_memory_stays_level_over_more_requests_than_the_default_allows(site):
    run = Run(site)
    garbage = "cycle = [b'x' * (50_000 + n) for n in range(100)]; cycle.append(cycle); del cycle"
    (pid,) = {run.pid(garbage) for _ in range(10)}
    time.sleep(3)
    early_bytes = psutil.Process(pid).memory_info().rss
    assert {run.pid(garbage) for _ in range(500)} == {pid}
    wait_until(lambda: psutil.Process(pid).memory_info().rss <= 1.05 * early_bytes)


def test_a_dedicated_gpu_is_shown_and_counted_until_another_run_needs_it(site):
    run, other = Run(site), Run(site)
    before_s, began = gpu_s(site), time.monotonic()
    pid = run.pid(USE_GPU)
    wait_until(lambda: gpu_s(site) > before_s + 1)
    assert run.name in status(site)["GPU held by"]
    other.ask(stage="share")
    assert run.pid() == pid
    assert not other.ask(f"value = os.path.exists('/proc/{pid}/fd/0')", stage="a future stage")["value"]
    wait_until(lambda: "GPU held by" not in status(site))
    assert gpu_s(site) - before_s <= time.monotonic() - began


@pytest.mark.extended
def test_a_spent_budget_or_a_closed_window_frees_the_gpu(site):
    run = Run(site)
    pid = run.pid(USE_GPU)
    site.policy.write_text(opened(f"[limits]\ngpu_minutes_per_day = {(gpu_s(site) + 1.5) / 60}"))
    await_exit(pid)
    assert "gpu_minutes_per_day" in run.failure()
    site.policy.write_text(opened("[limits]\ngpu_minutes_per_day = 60"))
    pid = run.pid(USE_GPU)
    another_day = datetime.datetime.now() + datetime.timedelta(days=3)
    site.policy.write_text(opened(f'[hours]\nwork = ["{another_day:%a} 10:00-11:00"]'))
    await_exit(pid)


@pytest.mark.extended
@pytest.mark.parametrize(("idle_s", "processes"), [(0, 2), (3, 1)])
def test_a_gpu_is_released_after_the_idle_time_but_a_cpu_process_stays(make_site, idle_s, processes):
    site = start(make_site, idle_s=idle_s)
    on_cpu, on_gpu = Run(site), Run(site, USE_GPU)
    cpu_pid = on_cpu.pid()
    pids = {on_gpu.pid(), on_gpu.pid()}
    assert len(pids) == processes
    await_exit(*pids)
    time.sleep(6)
    assert ("idle_s" in status(site).get("not kept", "")) == (idle_s == 0)
    assert on_cpu.pid() == cpu_pid


@pytest.mark.extended
def test_a_changed_dataset_or_a_rejected_study_ends_the_process(make_site, tmp_path_factory):
    site = start(make_site)
    home = Home(site.home)
    run = Run(site)
    digest = hashlib.sha256(run.bundle).hexdigest()
    site.policy.write_text(opened(f'approvals.enabled = true\napps.allow = ["{digest}"]'))

    def move_dataset():
        home.datasets.write_text(f'[datasets.default]\npath = "{tmp_path_factory.mktemp("data").resolve()}"')

    move_dataset()
    first = run.pid()
    time.sleep(2.5)
    assert run.pid() == first
    move_dataset()
    second = run.pid()
    assert second != first
    move_dataset()
    await_exit(second)
    third = run.pid()
    decisions.reject(home, Policy.from_file(home.policy), store.entries(home)[0], "no")
    await_exit(third)


UNFORKABLE = "LUCK = random.Random()\n"


@pytest.mark.extended
@pytest.mark.parametrize(
    ("seed", "is_constant", "processes"), [("77", True, 1), ("7 * 11", True, 2), ("int(time.time())", False, 2)]
)
def test_each_request_starts_from_the_generators_of_a_new_process(site, seed, is_constant, processes):
    run = Run(site, f"{UNFORKABLE}random.seed({seed}); numpy.random.seed({seed})")
    answers = [run.ask(DRAW)]
    time.sleep(1.1)
    answers += [run.ask(DRAW) for _ in range(3)]
    assert len({answer["pid"] for answer in answers}) == processes
    if is_constant:
        assert [answer["value"] for answer in answers] == [FROM_SEED_77] * 4
    else:
        assert len({number for answer in answers for number in answer["value"]}) == 8


def test_a_seed_in_the_middle_of_a_request_needs_a_new_process(site):
    run = Run(site, late="import random, numpy; random.seed(77); numpy.random.seed(77)")
    assert [run.ask(f"import late; {DRAW}")["value"] for _ in range(3)] == [FROM_SEED_77] * 3


WAITING_THREAD = "import threading; threading.Thread(target=threading.Event().wait, daemon=True).start()"


@pytest.mark.parametrize("offence", ["random.seed(77)", UNFORKABLE, WAITING_THREAD, USE_GPU])
def test_only_the_offending_module_is_imported_again(site, offence):
    run = Run(site, keep_loaded=False, script=f"import random, helper\n{offence}\nimport wave", helper="")
    code = "value = [name in sys.modules for name in ('wave', 'helper', 'script')]; import script"
    assert [run.ask(code)["value"] for _ in range(3)] == [[False] * 3, [True, True, False], [True, True, False]]


def test_an_app_that_cannot_be_forked_has_its_libraries_preloaded(site):
    run = Run(site, f"{UNFORKABLE}KNOWN = 'wave' in sys.modules\nimport wave", keep_loaded=False)
    assert [run.ask("value = KNOWN")["value"] for _ in range(2)] == [False, True]


@pytest.mark.parametrize(
    ("preparation", "library", "expected"),
    [
        ("random.seed(77); os.environ['BACKEND'] = 'mine'", "VALUE = os.environ.get('BACKEND', '')", "mine"),
        ("os.environ['BACKEND'] = 'mine'", "VALUE = os.environ.get('BACKEND', '')", "mine"),
        ("random.seed(77)", "VALUE = random.random()", FROM_SEED_77[0]),
    ],
)
def test_a_library_is_not_imported_before_its_preparation(site, tmp_path, preparation, library, expected):
    (tmp_path / "library.py").write_text(f"import os, random\n{library}")
    script = f"import os, random\n{preparation}\nfrom library import VALUE"
    run = Run(site, f"sys.path.append('{tmp_path}')", keep_loaded=False, script=script)
    assert [run.ask("from script import VALUE as value")["value"] for _ in range(3)] == [expected] * 3


def test_a_library_that_starts_a_thread_leaves_the_others_preloaded(site, tmp_path):
    (tmp_path / "library.py").write_text(WAITING_THREAD)
    run = Run(site, f"sys.path.append('{tmp_path}')", keep_loaded=False)
    code = "value = [name in sys.modules for name in ('library', 'wave')]; import library, wave"
    assert [run.ask(code)["value"] for _ in range(3)] == [[False, False], [False, True], [False, True]]


def test_a_process_that_may_not_stay_is_not_kept_whatever_it_reports(site):
    run = Run(site, keep_loaded=False)
    code = "import inspect; next(it for it in inspect.stack(0) if it.function == '_answer').frame.f_locals['order']"
    code += ".update(may_stay=True)"
    assert run.pid(code) != run.pid(code)
