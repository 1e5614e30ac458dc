"""The pod's meter, on real processes and on the files of both cgroup versions."""

import contextlib
import json
import os
import subprocess
import sys

import pytest

from edge.runner.executors.pods.meter import Meter
from tests.support import cgroups

MIB = 1024 * 1024
CONTAINER = """
import json, os, pathlib, subprocess, sys
from edge.runner.executors.pods.meter import Meter
meter = Meter(os.getpid())
meter.start()
reports = [meter.report()]
pathlib.Path("/dev/shm/batch").write_bytes(bytes(64 << 20))
reports.append(meter.report())
code = "import time; held = b'x' * (100 << 20)\\nwhile time.process_time() < 0.3: pass\\nprint(flush=True); input()"
with subprocess.Popen([sys.executable, "-c", code], stdin=-1, stdout=-1) as child:
    child.stdout.readline()
    meter.sample()
    child.communicate(b"\\n")
reports.append(meter.report())
meter.start()
reports.append(meter.report())
if sys.argv[1] == "True":
    subprocess.run([sys.executable, "-c", "held = b'x' * (1 << 30)"])
    reports.append(meter.report())
print(json.dumps(reports))
"""


@pytest.mark.parametrize("has_cgroup", [False, True])
def test_the_meter_counts_shared_memory_and_child_processes(has_cgroup):
    if subprocess.run(["unshare", "-rm", "true"], capture_output=True).returncode:
        pytest.skip("this machine has no mount namespaces")
    if has_cgroup and not cgroups.available():
        pytest.skip("this user cannot create memory cgroups")
    argv = ["unshare", "-rm", "sh", "-c", 'mount -t tmpfs none /dev/shm && exec "$@"', "sh"]
    argv += [sys.executable, "-c", CONTAINER, str(has_cgroup)]
    with contextlib.ExitStack() as stack:
        if has_cgroup:
            argv = stack.enter_context(contextlib.closing(cgroups.MemoryCgroup(512 * MIB))).command(argv)
        idle, shared, child, next_task, *killed = json.loads(subprocess.check_output(argv))
    assert shared["memory_mib"] - idle["memory_mib"] == pytest.approx(64, abs=8)
    assert child["memory_mib"] - shared["memory_mib"] == pytest.approx(108, abs=12)
    assert next_task["memory_mib"] == pytest.approx(shared["memory_mib"], abs=12)
    assert child["cpu_s"] >= 0.28
    assert [report["oom_kills"] for report in (child, *killed)] == ([0, 1] if has_cgroup else [0])


@pytest.mark.parametrize(
    ("directory", "usage", "stat", "events"),
    [
        (".", "memory.current", "anon 1\ninactive_file {}\nactive_file {}", "memory.events"),
        (
            "memory",
            "memory.usage_in_bytes",
            "inactive_file 0\ntotal_rss 1\ntotal_inactive_file {}\ntotal_active_file {}",
            "memory.oom_control",
        ),
    ],
    ids=["v2", "v1"],
)
def test_memory_is_the_working_set_of_the_containers_cgroup(tmp_path, directory, usage, stat, events):
    (cgroup := tmp_path / directory).mkdir(exist_ok=True)
    (cgroup / "cgroup.procs").write_text(f"{os.getpid()}\n")
    (cgroup / usage).write_text(f"{9000 * MIB}\n")
    (cgroup / "memory.stat").write_text(stat.format(2000 * MIB, 4000 * MIB))
    (cgroup / events).write_text("oom_kill 2\n")
    meter = Meter(os.getpid(), tmp_path)
    meter.start()
    (cgroup / events).write_text("oom_kill 3\n")
    assert (meter.report()["memory_mib"], meter.report()["oom_kills"]) == (7000, 1)
    # Another cgroup is charged for the libraries that this process has mapped.
    (cgroup / "memory.stat").write_text(stat.format(2000 * MIB, 0))
    assert meter.report()["memory_mib"] > 7001
