"""Scripts in the centre's image on Debian's kernel, with the resources and security contexts of its chart."""

import json

import pytest

from tests.support import charts
from tests.support.cluster.built import image
from tests.support.cluster.closed_network import ON_VM

pytestmark = [pytest.mark.cluster, pytest.mark.extended("kernel"), pytest.mark.timeout(2400)]

NAMESPACE = "default"
DESCRIBE_CONTAINER = """
import ctypes, json, os
from pathlib import Path
score = Path("/proc/self/oom_score_adj")
facts = {
    "kernel": os.uname().release,
    "oom_score_adj": int(score.read_text()),
    "oom_group": int(Path("/sys/fs/cgroup/memory.oom.group").read_text()),
    "apparmor": Path("/proc/self/attr/current").read_text().strip(),
    "has_seccomp_filter": "Seccomp:\\t2" in Path("/proc/self/status").read_text(),
    "landlock_abi": ctypes.CDLL(None).syscall(444, None, 0, 1),  # landlock_create_ruleset, with the flag VERSION
}
try:
    score.write_text(str(facts["oom_score_adj"] - 1))
    facts["may_lower_score"] = True
except PermissionError:
    facts["may_lower_score"] = False
print(json.dumps(facts))
"""
CHILD_EXCEEDS_MEMORY = """
import os
if os.fork() == 0:
    b"x" * (128 << 20)
else:
    os.wait()
"""
SUBMIT_UPLOADS = """
import json, subprocess
from pathlib import Path
from fl.system.confinement import centre_confinement as confinement
from server.commands.local_actions import open_actions
from server.scheduler import uploaded_tasks
from server.store.audit import Actor

home = Path("/tmp/server")
subprocess.run(["fl", "server", "init", "--address=localhost:8443", "--roster-key-here", "--home", home], check=True)
with open_actions(home) as (actions, admin):
    actions.users.add_user(admin, "rita", "operator")
    actions.users.set_permission(admin, "rita", "submit-code", is_granted=True)
    rita = Actor(who="rita", via="api")
    upload = {"own.py": b"from fl import Task\\nclass Own(Task): ...\\n"}
    run_file = {"run": {"name": "own"}, "task": {"name": "own:Own"}, "evaluation": {"centre_every": 1}}
    run_file["secagg"] = False
    outcome = {"run": actions.runs.submit(rita, run_file, upload=upload)}
    uploaded_tasks.prepare(actions.home, actions.home.runs / outcome["run"], "default")  # as before each start
read_settings = f'''
import os
try:
    open("{home}/server.toml")
except OSError as error:
    os.write(3, error.strerror.encode())
os._exit(0)
'''
outcome["error"] = confinement.call("builtins:exec", read_settings, timeout_s=600).decode()
print(json.dumps(outcome))
"""


def run_pod(kube, name, script, **overrides):
    """Run a Python script on the node under QEMU, and return the final state of its container."""
    chart_pod = charts.only(charts.manifests("fl-server"), "Deployment")["spec"]["template"]["spec"]
    container = {key: chart_pod["containers"][0][key] for key in ("name", "env", "resources", "securityContext")}
    container |= {"image": image("server"), "command": ["python", "-c", script], **overrides}
    container["volumeMounts"] = [{"name": "tmp", "mountPath": "/tmp"}]
    spec = {
        "containers": [container],
        "securityContext": chart_pod["securityContext"],
        "volumes": [{"name": "tmp", "emptyDir": {}}],
        "restartPolicy": "Never",
        **ON_VM,
    }
    kube.core.create_namespaced_pod(NAMESPACE, {"metadata": {"name": name}, "spec": spec})

    def final_state():
        statuses = kube.get("Pod", name, NAMESPACE)["status"].get("containerStatuses")
        return statuses and statuses[0]["state"].get("terminated")

    return kube.wait(final_state, f"the end of the pod {name}", 1200, [NAMESPACE])


def result_of(kube, name, script):
    """Return the JSON object that a script prints last."""
    state = run_pod(kube, name, script)
    log = kube.core.read_namespaced_pod_log(name, NAMESPACE, _preload_content=False).data.decode()
    assert state["exitCode"] == 0, log
    return json.loads(log.splitlines()[-1])


def test_the_node_restricts_a_container_as_a_default_node_does(kube):
    facts = result_of(kube, "describe", DESCRIBE_CONTAINER)
    assert facts["kernel"].startswith("6.1.")
    assert facts["oom_score_adj"] > 700
    assert not facts["may_lower_score"]
    assert facts["oom_group"] == 1
    assert facts["apparmor"] == "cri-containerd.apparmor.d (enforce)"
    assert facts["has_seccomp_filter"]
    assert 0 < facts["landlock_abi"] < 6


def test_the_kernel_kills_a_whole_container_if_one_process_exceeds_its_memory(kube):
    state = run_pod(kube, "exceed-memory", CHILD_EXCEEDS_MEMORY, resources={"limits": {"memory": "64Mi"}})
    assert state["exitCode"] == 137


def test_the_centre_accepts_a_task_that_it_must_run_and_can_confine_code_in_its_container(kube):
    outcome = result_of(kube, "submit", SUBMIT_UPLOADS)
    assert outcome["run"].endswith("-own")
    assert outcome["error"] == "Permission denied"
