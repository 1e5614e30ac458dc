"""A real runner under the conditions of an ordinary container: an OOM score, a memory limit and a smaller kernel."""

import contextlib
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from edge.runner.config import Limits
from edge.runner.executors.warm import limits
from tests.support import cgroups
from tests.support.probe_apps import app_of
from tests.support.runner import sites
from tests.support.waiting import wait_until

MIB = 1 << 20
RUN = "\nimport runpy\nrunpy.run_module('edge.runner', run_name='__main__')"
SCORE = """
@app.train()
def train(message, context):
    return reply(message, score=int(open("/proc/self/oom_score_adj").read()))
"""
ORPHAN = """
import subprocess
@app.train()
def train(message, context):
    return reply(message, pid=subprocess.Popen(["sleep", "600"], start_new_session=True).pid)
"""
MEMORY = """
import os, subprocess, sys, time
{at_import}
@app.train()
def train(message, context):
    {in_task}
    return reply(message, pid=os.getpid())
"""
TOO_MUCH = "held = b'x' * (2000 << 20)"


def answer(site, body):
    reply = site.ask(app_of(body))
    assert not reply.has_error(), reply.error
    return reply.content["answer"]


@pytest.mark.parametrize(("initial", "expected"), [(938, 938), (650, 700)])
def test_a_task_only_raises_its_oom_score(make_site, initial, expected):
    site = make_site(start=False)
    site.start(script=f"import pathlib; pathlib.Path('/proc/self/oom_score_adj').write_text('{initial}')" + RUN)
    assert answer(site, SCORE)["score"] == expected


def test_tasks_run_and_leave_no_process_on_a_kernel_that_hides_children_and_refuses_the_score(make_site):
    smaller_kernel = """
import os, sys
exists = os.path.exists
os.path.exists = lambda path: not str(path).endswith("/children") and exists(path)
def refuse(event, arguments):
    if event == "open" and str(arguments[0]).endswith("/children"):
        raise FileNotFoundError(arguments[0])
    if event == "open" and str(arguments[0]).endswith("/oom_score_adj") and "w" in arguments[1]:
        raise PermissionError(arguments[0])
sys.addaudithook(refuse)
"""
    site = make_site(start=False)
    site.start(script=smaller_kernel + RUN)
    for _ in range(2):
        orphan = Path(f"/proc/{answer(site, ORPHAN)['pid']}")
        wait_until(lambda orphan=orphan: not orphan.exists())
    assert "Traceback" not in site.log.read_text()


@pytest.fixture(scope="module")
def container(tmp_path_factory):
    """A site in a cgroup of 1 GiB, whose tasks may share a process as built-in tasks do."""
    if not cgroups.available():
        pytest.skip("this user cannot create memory cgroups")
    reuse = """
from edge.runner.executors.warm import threads
threads.limit_to_one()
from edge.runner.task_permit import TaskPermit
TaskPermit.reuse_key = "built-in"
"""
    cgroup = cgroups.MemoryCgroup(1024 * MIB)
    with contextlib.closing(cgroup), sites(tmp_path_factory.mktemp("container")) as make:
        site = make(start=False)
        site.start(script=reuse + RUN, wrap=cgroup.command)
        yield site, cgroup


@pytest.mark.extended
@pytest.mark.parametrize(
    ("at_import", "in_task"),
    [("", TOO_MUCH), (TOO_MUCH, "pass"), ("", f'subprocess.run([sys.executable, "-c", "{TOO_MUCH}"])')],
    ids=["task", "import", "child"],
)
def test_a_task_that_fills_the_container_is_ended_before_the_kernel_kills(container, at_import, in_task):
    site, cgroup = container
    reply = site.ask(app_of(MEMORY.format(at_import=at_import, in_task=in_task)))
    assert "within 64 MiB of the 1024 MiB" in reply.error.reason
    assert cgroup.oom_kills() == 0
    assert answer(site, SCORE)["score"] >= 700


def test_a_task_may_use_most_of_the_container_with_shared_pages_and_a_full_page_cache(container):
    site, _ = container
    in_task = """held = b'x' * (700 << 20)
    with __import__("tempfile").TemporaryFile() as file:
        for _ in range(400):
            file.write(bytes(1 << 20))
        if os.fork() == 0:
            time.sleep(0.5)
            os._exit(0)
        os.wait()"""
    assert answer(site, MEMORY.format(at_import="", in_task=in_task))["pid"] > 0


def test_the_containers_limit_leaves_the_reuse_of_processes_on(container):
    site, _ = container
    body = MEMORY.format(at_import="", in_task="pass")
    assert answer(site, body)["pid"] == answer(site, body)["pid"]


@pytest.mark.parametrize(("held_mib", "processes"), [(200, 1), (300, 2)])
def test_by_default_a_process_stays_within_a_quarter_of_the_container(container, held_mib, processes):
    site, _ = container
    body = MEMORY.format(at_import="", in_task=f"app.held = b'x' * ({held_mib} << 20)")
    assert len({answer(site, body)["pid"] for _ in range(2)}) == processes


def test_a_loader_that_fills_the_container_is_killed_without_its_task(container):
    site, cgroup = container
    in_task = f"""if os.fork() == 0:
        __import__("fl.system.machine.portable").system.machine.portable.set_process_name("fl-loader")
        {TOO_MUCH}
    assert os.wait()[1] == 9"""
    assert answer(site, MEMORY.format(at_import="", in_task=in_task))["pid"] > 0
    assert cgroup.oom_kills() == 0


@pytest.mark.parametrize(("later_free_mib", "survives"), [(8, True), (3, False), (500, True)])
def test_after_a_late_kill_of_its_loader_a_task_is_ended_only_if_memory_still_grows(
    later_free_mib, survives, monkeypatch
):
    monkeypatch.setattr(limits, "_FREED_WITHIN_S", 600.0)
    program = """import os, time
if os.fork() == 0:
    __import__("fl.system.machine.portable").system.machine.portable.set_process_name("fl-loader")
    print(flush=True)
    time.sleep(600)
print(os.wait()[1], flush=True)
input()"""
    watch = limits.LimitWatch(Limits())

    def report(free_mib):
        limit = SimpleNamespace(margin_bytes=64 * MIB, max_bytes=1024 * MIB, free_bytes=lambda: free_mib * MIB)
        watch.kill_for_memory(limit)

    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as task:
        task.stdout.readline()
        watch.check_limits(task.pid, 0.0)
        report(8)
        assert task.stdout.readline() == b"9\n"
        report(8)
        report(later_free_mib)
        task.communicate(b"\n")
    assert (task.returncode == 0) == survives
    assert bool(watch.memory_failure) != survives
