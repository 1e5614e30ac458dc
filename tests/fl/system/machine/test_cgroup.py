"""Limits are read from the files of both cgroup versions, as a container and a host show them."""

import os

import pytest

from edge.runner.executors.warm.threads import thread_count
from edge.status import probe
from fl.system.machine import cgroup, portable

MIB = 1 << 20


@pytest.fixture
def mount(tmp_path, monkeypatch):
    for name in ("MOUNT", "MEMBERSHIP", "MEMINFO"):
        monkeypatch.setattr(cgroup, name, tmp_path / name)

    def write(membership, files):
        cgroup.MEMBERSHIP.write_text(membership)
        for name, content in files.items():
            path = cgroup.MOUNT / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(f"{content}\n")

    return write


@pytest.mark.parametrize(
    ("membership", "files", "expected"),
    [
        ("0::/", {"memory.max": 400}, 400),
        ("0::/", {"memory.max": "max"}, None),
        ("0::/a/b", {"a/b/cgroup.procs": 1, "a/b/memory.max": 900, "a/memory.max": 500}, 500),
        ("4:memory:/kubepods/x\n0::/", {"memory/memory.limit_in_bytes": 300}, 300),
        ("4:memory:/", {"memory/memory.limit_in_bytes": 9223372036854771712}, None),
        ("", {}, None),
    ],
)
def test_the_lowest_visible_memory_limit_applies(mount, membership, files, expected):
    mount(membership, files)
    limit = cgroup.memory_limit()
    assert (limit and limit.max_bytes) == expected


def test_a_site_reports_the_memory_limit_of_cgroup_v1(mount, tmp_path):
    mount("4:memory:/kubepods/x", {"memory/memory.limit_in_bytes": 300 * MIB})
    assert probe.facts(tmp_path)["memory_limit_mib"] == 300


@pytest.mark.parametrize(("limit_mib", "margin_mib"), [(400, 64), (4096, 256), (65536, 1024)])
def test_the_margin_is_the_documented_one(tmp_path, limit_mib, margin_mib):
    assert cgroup.MemoryLimit(tmp_path, limit_mib * MIB).margin_bytes == margin_mib * MIB


@pytest.mark.parametrize(("swap_max", "expected"), [(0, 600), (100, 670), ("max", 2648)])
def test_caches_and_usable_swap_count_as_free(mount, swap_max, expected):
    stat = "anon 300\nfile 650\nshmem 90\npagetables 10\nslab_reclaimable 40"
    mount("0::/", {"memory.max": 1000, "memory.stat": stat, "memory.swap.max": swap_max, "memory.swap.current": 30})
    cgroup.MEMINFO.write_text("SwapFree: 2 kB\n")
    assert cgroup.memory_limit().free_bytes() == expected


@pytest.mark.parametrize(
    ("membership", "files", "expected"),
    [
        ("0::/", {"cpu.max": "250000 100000"}, 3),
        ("0::/", {"cpu.max": "max 100000"}, 64),
        ("2:cpu,cpuacct:/x", {"cpu/cpu.cfs_quota_us": 50000, "cpu/cpu.cfs_period_us": 100000}, 1),
        ("2:cpu,cpuacct:/x", {"cpu/cpu.cfs_quota_us": -1, "cpu/cpu.cfs_period_us": 100000}, 64),
    ],
)
def test_a_tasks_threads_follow_the_cpu_quota_unless_they_are_set(mount, monkeypatch, membership, files, expected):
    mount(membership, files)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(64))
    assert thread_count({}, None) == portable.cpu_count() == probe.facts(cgroup.MOUNT)["cores"] == expected
    assert thread_count({}, 8) == thread_count({"OMP_NUM_THREADS": "8"}, None) == 8
