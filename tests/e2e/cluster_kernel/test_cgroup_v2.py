"""The tests' own cgroups on cgroup v2, from a cgroup with processes, as in a login session or a CI job."""

import subprocess

import pytest

from tests.e2e.cluster_kernel.test_confinement import PYTHON, run_in_vm
from tests.support.cluster.kube import ROOT

pytestmark = [pytest.mark.cluster, pytest.mark.extended("kernel"), pytest.mark.timeout(3600)]

SESSION = """
mount -t cgroup2 -o nsdelegate cgroup2 /sys/fs/cgroup
mkdir -p /sys/fs/cgroup/user.slice/session.scope
echo +memory +pids | tee /sys/fs/cgroup/cgroup.subtree_control /sys/fs/cgroup/user.slice/cgroup.subtree_control
echo $$ >/sys/fs/cgroup/user.slice/session.scope/cgroup.procs
"""
MEMORY = """
import subprocess, sys
from tests.support import cgroups
cgroup = cgroups.MemoryCgroup(32 << 20)
subprocess.run(cgroup.command([sys.executable, "-c", "b'x' * (64 << 20)"]))
kills = cgroup.oom_kills()
cgroup.close()
print(kills)
"""
KUBELET = """
bash tests/support/cluster/cgroup.sh create
modprobe overlay
containerd --log-level error &
until [ -S /run/containerd/containerd.sock ]; do sleep 1; done
"$WORK/kubelet" --cgroup-root=/fedfleet-e2e --hostname-override=vm --resolv-conf=/dev/null --enable-server=false &
until ls -d /sys/fs/cgroup/fedfleet-e2e/kubepods >"$WORK/created" 2>/dev/null || ! kill -0 $!; do sleep 2; done
kill -KILL $!
wait $!
bash tests/support/cluster/cgroup.sh remove
ls /sys/fs/cgroup >"$WORK/remaining"
"""


def test_a_memory_limit_applies_and_the_kubelet_accepts_its_cgroup_root(tmp_path):
    copy = '. tests/support/cluster/settings.sh && cp "$KUBERNETES/kubelet" "$0"'
    subprocess.run(["bash", "-c", copy, tmp_path], cwd=ROOT, check=True)
    (tmp_path / "memory.py").write_text(MEMORY)
    run_in_vm(tmp_path, SESSION, f'{PYTHON} - <"$WORK/memory.py" >"$WORK/kills"', KUBELET)
    assert (tmp_path / "kills").read_text() == "1\n"
    assert "kubepods" in (tmp_path / "created").read_text()
    assert "fedfleet" not in (tmp_path / "remaining").read_text()
