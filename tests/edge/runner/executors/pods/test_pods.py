"""Task pods without a cluster: the manifest, the interpretation of pod status, and the runner's endpoint."""

import contextlib
import dataclasses
import hashlib
import json
import os
import re
import ssl
import subprocess
import sys
import threading
import time
import urllib.error
import urllib.request

import pytest
from flwr.app import Message

from edge.runner.executors import secagg_files
from edge.runner.executors.pods import failures, spec, state_files
from edge.runner.executors.pods.client import REVISION_HEADER
from edge.runner.executors.pods.cluster import Cluster
from edge.runner.executors.pods.config import PodConfig
from edge.runner.executors.pods.endpoint import Endpoint, PodJob
from edge.runner.executors.pods.spec import Owner, PodParameters
from edge.runner.task import clientapp
from edge.runner.task.task_state import TaskState
from fl.config import load
from fl.errors import ConfigError, RefusedError, StorageError
from fl.flower.wire.task import Task
from fl.link import task_file
from fl.privacy.ledger import FILE, Charge, Ledger
from fl.protocol.handshake import REVISION
from fl.protocol.site_state import StateRef
from fl.worker.state_store import DirectoryStore, run_key
from tests.support.local_pods import LocalPods
from tests.support.probe_apps import app_of
from tests.support.waiting import wait_until

IMAGE = "registry.example/fl-site@sha256:" + "0" * 64
WANTED = PodParameters(
    name="fl-task-berlin-1", site="berlin", digest="a" * 64, address="10.1.2.3:9443", home="/var/lib/site", life_s=99.5
)  # fmt: skip
OWNER = Owner("ServiceAccount", "fl-task", "uid-1")


def made(**keys):
    return spec.pod(load(PodConfig, {"image": IMAGE, **keys}), WANTED, OWNER)


@pytest.mark.parametrize(
    ("keys", "words"),
    [
        ({"image": "fl-site"}, "which is not pinned to one image"),
        ({"image": "registry:5000/fl-site:latest"}, "which is not pinned to one image"),
        ({"image": "registry:5000/fl-site"}, "which is not pinned to one image"),
        ({"image": "fl-site@sha256:12"}, "whose digest is invalid"),
        ({"namespace": "Tasks"}, "must be a valid Kubernetes name"),
        ({"mounts": {"data": "/data"}}, "which is not one of the volumes"),
        ({"volumes": [{"name": "data"}]}, "is not mounted"),
        ({"user": 0}, "user is 0, must be at least 1"),
        ({"idel_s": 3}, "unknown key idel_s"),
    ],
)
def test_an_invalid_pod_config_is_refused_with_the_reason(keys, words):
    with pytest.raises(ConfigError, match=words):
        made(**keys)


def test_a_pod_is_restricted_and_has_no_service_account_token():
    spec = made()["spec"]
    (container,) = spec["containers"]
    assert spec["automountServiceAccountToken"] is False
    assert spec["securityContext"]["runAsNonRoot"] is True
    assert spec["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}
    assert container["securityContext"]["capabilities"] == {"drop": ["ALL"]}
    assert container["securityContext"]["allowPrivilegeEscalation"] is False
    assert container["securityContext"]["readOnlyRootFilesystem"] is True
    assert not {"hostNetwork", "hostPID", "hostIPC"} & set(spec)
    assert spec["activeDeadlineSeconds"] == 100
    assert spec["restartPolicy"] == "Never"
    assert made()["metadata"]["ownerReferences"] == [OWNER.reference() | {"controller": True}]


@pytest.mark.parametrize(("keys", "is_covered"), [({}, False), ({"user": 1500}, True), ({"assigned_ids": True}, True)])
def test_another_user_need_not_enter_the_images_private_directory(keys, is_covered):
    wanted = dataclasses.replace(WANTED, home="/var/lib/fedfleet/site")
    (task,) = spec.pod(load(PodConfig, {"image": IMAGE, **keys}), wanted, OWNER)["spec"]["containers"]
    paths = [mount["mountPath"] for mount in task["volumeMounts"]]
    assert wanted.home in paths
    assert ("/var/lib/fedfleet" in paths) == is_covered


@pytest.mark.parametrize(
    ("message", "hint"),
    [
        ('User "a" cannot create resource "pods" in API group "" in the namespace "b"', "creates the Role"),
        ("failed quota: team: must specify limits.cpu for: task", "ResourceQuota requires in the chart's tasks.res"),
        ("maximum memory usage per Container is 1Gi, but limit is 4Gi", "LimitRange"),
        ('admission webhook "validation.gatekeeper.sh" denied the request', "cluster's administrator"),
    ],
)
def test_the_hint_of_a_forbidden_pod_fits_the_rule_that_forbids_it(tmp_path, monkeypatch, message, hint):
    with contextlib.closing(LocalPods(tmp_path / "pods")) as server:
        server.refusal = lambda pod: f'pods "x" is forbidden: {message}'
        monkeypatch.setenv("KUBECONFIG", str(server.kubeconfig))
        monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
        with contextlib.closing(Cluster("tasks")) as cluster, pytest.raises(RefusedError) as refusal:
            cluster.create_pod(made())
    assert hint in refusal.value.hint


def test_the_token_is_in_the_pods_secret_and_not_in_its_manifest():
    secret = spec.secret(load(PodConfig, {"image": IMAGE}), WANTED, Owner("Pod", WANTED.name, "u"), {"token": b"hush"})
    assert "hush" not in json.dumps(made())
    assert secret["metadata"]["ownerReferences"][0] == {
        "apiVersion": "v1", "kind": "Pod", "name": WANTED.name, "uid": "u",
    }  # fmt: skip
    assert {"name": "secrets", "secret": {"secretName": WANTED.name, "defaultMode": 0o440}} in made()["spec"]["volumes"]


def test_optional_settings_appear_in_the_manifest_only_when_set():
    spec = made(
        runtime_class="nvidia", priority_class="training", queue="gpus", node_selector={"gpu": "a100"},
        tolerations=[{"key": "nvidia.com/gpu", "operator": "Exists"}], image_pull_secrets=["registry"],
        limits={"nvidia.com/mig-1g.10gb": "1"}, claims={"gpu": "one-gpu"},
        volumes=[{"name": "data", "persistentVolumeClaim": {"claimName": "mri"}}], mounts={"data": "/data"},
    )  # fmt: skip
    assert spec["metadata"]["labels"]["kueue.x-k8s.io/queue-name"] == "gpus"
    spec = spec["spec"]
    assert (spec["runtimeClassName"], spec["priorityClassName"]) == ("nvidia", "training")
    assert spec["imagePullSecrets"] == [{"name": "registry"}]
    assert spec["resourceClaims"] == [{"name": "gpu", "resourceClaimTemplateName": "one-gpu"}]
    assert spec["containers"][0]["resources"]["claims"] == [{"name": "gpu"}]
    data = {"name": "data", "mountPath": "/data", "readOnly": True, "recursiveReadOnly": "IfPossible"}
    assert data in spec["containers"][0]["volumeMounts"]
    plain = made()["spec"]
    absent = {
        "runtimeClassName",
        "priorityClassName",
        "nodeSelector",
        "tolerations",
        "imagePullSecrets",
        "resourceClaims",
    }
    assert not absent & set(plain)
    assert "claims" not in plain["containers"][0]["resources"]


@pytest.mark.parametrize(
    ("keys", "kept_s"),
    [
        ({}, 60),
        ({"limits": {"nvidia.com/gpu": "1"}}, 0),
        ({"limits": {"gpu.intel.com/i915": "1"}}, 0),
        ({"claims": {"one": "template"}}, 0),
        ({"limits": {"amd.com/gpu": "1"}, "idle_s": 5}, 5),
    ],
)
def test_a_pod_with_a_gpu_is_not_kept_warm_unless_configured(keys, kept_s):
    assert load(PodConfig, {"image": IMAGE, **keys}).idle_timeout_s == kept_s


def state(**status):
    return {"metadata": {}, "status": status}


def container(**now):
    return {"containerStatuses": [{"name": "task", "state": now}]}


@pytest.mark.parametrize(
    ("pod", "words", "kind"),
    [
        (None, "its pod was deleted", "lost"),
        ({"metadata": {"deletionTimestamp": "now"}, "status": {"phase": "Running"}}, "its pod was deleted", "lost"),
        (state(phase="Failed", reason="Evicted", message="low on memory"), "evicted it: low on memory", "lost"),
        (state(phase="Failed", reason="NodeShutdown"), "its node was shut down", "lost"),
        (
            state(conditions=[{"type": "DisruptionTarget", "status": "True", "reason": "PreemptionByScheduler"}]),
            "preempted by a pod of higher priority",
            "lost",
        ),
        (
            state(conditions=[{"type": "DisruptionTarget", "status": "True", "reason": "EvictionByEvictionAPI"}]),
            "its node was drained",
            "lost",
        ),
        (
            state(phase="Failed", reason="OutOfcpu", message="Node didn't have enough"),
            "no longer had enough resources",
            "lost",
        ),
        (state(phase="Failed", reason="DeadlineExceeded"), "longer than the site allows", "final"),
        (
            state(
                phase="Failed", reason="Evicted", message='Usage of EmptyDir volume "work" exceeds the limit "2Gi". '
            ),
            'wrote more than the site allows .scratch_mib.: Usage of EmptyDir volume "work" exceeds',
            "final",
        ),
        (
            state(
                phase="Failed", reason="Evicted", message='Usage of EmptyDir volume "shm" exceeds the limit "64Mi". '
            ),
            "wrote more than the site allows .shared_memory_mib.",
            "final",
        ),
        (
            state(
                phase="Failed",
                reason="Evicted",
                message="Pod ephemeral local storage usage exceeds the total limit of containers 2Gi. ",
                conditions=[{"type": "DisruptionTarget", "status": "True", "reason": "TerminationByKubelet"}],
            ),
            "wrote more than the site allows",
            "final",
        ),
        (
            state(phase="Failed", **container(terminated={"reason": "OOMKilled", "exitCode": 137})),
            "its pod exceeded the site's memory limit",
            "final",
        ),
        (
            state(phase="Failed", **container(terminated={"reason": "Error", "exitCode": 1})),
            "process exited with status 1",
            "final",
        ),
        (
            state(
                phase="Pending",
                conditions=[{"type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": "0/1"}],
            ),
            "no node can take its pod: 0/1",
            "waiting",
        ),
        (
            state(
                phase="Pending", conditions=[{"type": "PodScheduled", "status": "False", "reason": "SchedulingGated"}]
            ),
            "waits in a queue",
            "waiting",
        ),
        (
            state(phase="Pending", **container(waiting={"reason": "ImagePullBackOff", "message": "not found"})),
            "the image cannot be pulled .ImagePullBackOff.: not found",
            "waiting",
        ),
        (
            state(phase="Pending", **container(waiting={"reason": "InvalidImageName"})),
            "the image cannot be pulled",
            "final",
        ),
    ],
)
def test_a_pod_failure_is_described_and_classified(pod, words, kind):
    problem = failures.diagnose(pod)
    assert re.search(words, f"{problem.summary}: {problem.detail}")
    assert kind == ("lost" if problem.is_lost else "waiting" if problem.is_waiting else "final")


@pytest.mark.parametrize(
    "pod",
    [
        state(phase="Pending"),
        state(phase="Pending", **container(waiting={"reason": "ContainerCreating"})),
        state(phase="Running", **container(running={})),
        state(phase="Unknown"),
    ],
)
def test_a_starting_or_running_pod_has_no_problem(pod):
    assert failures.diagnose(pod) is None


@pytest.mark.parametrize(("reason", "code"), [("OOMKilled", 137), ("Error", 1), ("Completed", 0)])
def test_a_sidecar_does_not_hide_the_end_of_the_task(reason, code):
    ended = {"terminated": {"reason": reason, "exitCode": code}}
    alone = failures.diagnose(state(phase="Failed" if code else "Succeeded", **container(**ended)))
    for name, other, expected in (("task", "proxy", alone), ("proxy", "task", None)):
        statuses = [{"name": other, "state": {"running": {}}}, {"name": name, "state": ended}]
        assert failures.diagnose(state(phase="Running", containerStatuses=statuses)) == expected


@pytest.fixture
def endpoint(tmp_path):
    found = Endpoint(tmp_path, 0)
    yield found
    found.close()


def ask(endpoint, token, path, data=None, method=None, revision=REVISION):
    context = ssl.create_default_context(cadata=endpoint.authority.decode())
    headers = {"Authorization": f"Bearer {token}", REVISION_HEADER: str(revision)}
    request = urllib.request.Request(f"https://localhost:{endpoint.port}{path}", data, headers, method=method)
    try:
        with urllib.request.urlopen(request, context=context, timeout=30) as answer:
            return answer.status, answer.read()
    except urllib.error.HTTPError as err:
        return err.code, err.read()


def job_of(tmp_path, number=1, **order):
    paths = {}
    for name in ("bundle", "received", "secagg"):
        paths[name] = tmp_path / f"{number}-{name}"
        paths[name].write_bytes(f"{name} {number}".encode())
    outputs = {"answered": tmp_path / f"{number}-answered", "secagg": tmp_path / f"{number}-back"}
    return PodJob(number=number, order=order, inputs=paths, outputs=outputs)


def test_a_pod_sees_its_own_task_and_no_other(endpoint, tmp_path):
    mine, other = endpoint.seat(), endpoint.seat()
    mine.offer(job_of(tmp_path, 1))
    other.offer(job_of(tmp_path, 2))
    assert json.loads(ask(endpoint, mine.token, "/v1/task")[1]) == {"number": 1}
    assert ask(endpoint, mine.token, "/v1/task/1/received") == (200, b"received 1")
    assert ask(endpoint, mine.token, "/v1/task/2/received")[0] == 410
    assert ask(endpoint, mine.token, "/v1/task/2/answered", b"forged", "PUT")[0] == 410
    assert not (tmp_path / "2-answered").exists()
    for path in ("/v1/task/1/../../endpoint.key", "/v1/task/1/answered", "/endpoint.key", "/v1/task/1/nothing"):
        assert ask(endpoint, mine.token, path)[0] in (404, 410)


@pytest.mark.parametrize("token", ["", "wrong", "é"])
def test_a_request_without_a_valid_token_gets_nothing(endpoint, tmp_path, token):
    endpoint.seat().offer(job_of(tmp_path))
    assert ask(endpoint, token.encode().decode("latin-1"), "/v1/task") == (410, b"")
    assert ask(endpoint, token.encode().decode("latin-1"), "/v1/task/1/received") == (410, b"")


@pytest.mark.parametrize("revision", ["", "new", "9" * 5000, REVISION - 1, REVISION + 1], ids=lambda it: str(it)[:5])
def test_a_pod_of_another_revision_gets_nothing_whatever_it_states_later(endpoint, tmp_path, revision):
    seat, job = endpoint.seat(), job_of(tmp_path)
    seat.offer(job)
    assert ask(endpoint, seat.token, "/v1/task", revision=revision) == (410, b"")
    for path in ("/v1/revision", "/v1/task", "/v1/task/1/received", "/v1/task/1/secagg"):
        assert ask(endpoint, seat.token, path) == (410, b"")
    assert ask(endpoint, seat.token, "/v1/task/1/answered", b"reply", "PUT")[0] == 410
    assert "tasks.image" in seat.refusal


def test_a_token_is_revoked_with_its_pod(endpoint, tmp_path):
    seat = endpoint.seat()
    seat.offer(job_of(tmp_path))
    assert ask(endpoint, seat.token, "/v1/task")[0] == 200
    endpoint.unregister(seat)
    assert ask(endpoint, seat.token, "/v1/task")[0] == 410


def test_a_cancelled_task_accepts_no_reply(endpoint, tmp_path):
    seat, job = endpoint.seat(), job_of(tmp_path)
    seat.offer(job)
    assert ask(endpoint, seat.token, "/v1/task/1/alive", b"{}")[0] == 200
    seat.withdraw()
    assert ask(endpoint, seat.token, "/v1/task/1/alive", b"{}")[0] == 410
    assert ask(endpoint, seat.token, "/v1/task/1/answered", b"late", "PUT")[0] == 410
    assert not job.outputs["answered"].exists()


def test_a_long_poll_returns_as_soon_as_there_is_a_task(endpoint, tmp_path):
    seat = endpoint.seat()
    threading.Timer(0.3, lambda: seat.offer(job_of(tmp_path, 7))).start()
    assert json.loads(ask(endpoint, seat.token, "/v1/task")[1]) == {"number": 7}
    seat.withdraw()
    threading.Timer(0.3, seat.dismiss).start()
    assert ask(endpoint, seat.token, "/v1/task")[0] == 410


def test_a_truncated_upload_is_discarded(endpoint, tmp_path):
    seat, job = endpoint.seat(), job_of(tmp_path)
    seat.offer(job)
    import socket

    context = ssl.create_default_context(cadata=endpoint.authority.decode())
    with context.wrap_socket(
        socket.create_connection(("localhost", endpoint.port)), server_hostname="localhost"
    ) as raw:
        head = f"PUT /v1/task/1/answered HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {seat.token}\r\n"
        raw.sendall(f"{head}{REVISION_HEADER}: {REVISION}\r\nContent-Length: 100\r\n\r\nhalf".encode())
    time.sleep(0.3)
    assert not job.outputs["answered"].exists()
    assert [path.name for path in tmp_path.iterdir() if path.name.endswith(".part")] == []


def test_the_agent_executes_a_task_and_exits_when_dismissed(endpoint, tmp_path):
    """Runs the real agent as a local process, without a container."""
    seat = endpoint.seat()
    secrets, work, secagg = tmp_path / "secrets", tmp_path / "work", tmp_path / "home" / "secagg"
    secrets.mkdir()
    (secrets / "token").write_text(seat.token)
    (secrets / "authority.pem").write_bytes(endpoint.authority)
    fab = app_of(LEDGER.replace("DIRECTORY", str(secagg)))
    digest = hashlib.sha256(fab).hexdigest()
    job = job_of(
        tmp_path, 3, digest=digest, threads=1, gpu_left_s=None, secagg=str(secagg),
        limits={"memory_mib": None, "time_s": 60.0, "cpu_s": None}, model=True,
    )  # fmt: skip
    job.inputs["model"], job.outputs["file"] = tmp_path / "model", tmp_path / "file"
    job.inputs["model"].write_bytes(b"a model")
    job.inputs["bundle"].write_bytes(fab)
    write_message(job.inputs["received"], digest)
    kept = tmp_path / "kept"
    kept.mkdir()
    (kept / "ledger.json").write_text("old")
    (kept / "identity.key").write_text("key")
    secagg_files.pack(kept, job.inputs["secagg"])
    argv = [sys.executable, "-m", "edge.runner.pod_agent", "--address", f"127.0.0.1:{endpoint.port}"]
    argv += ["--secrets", str(secrets), "--work", str(work)]
    with subprocess.Popen(argv, env={**os.environ, "FLWR_HOME": str(work)}, stdout=subprocess.DEVNULL) as process:
        try:
            seat.offer(job)
            seat.wait(job, 60)
            assert job.outcome is not None
            assert (job.outcome["failure"], job.outcome["raised"]) == ("", "")
            assert clientapp.read_reply(job.outputs["answered"]).failure == ""
            assert job.outputs["file"].read_bytes() == b"a model, trained"
            secagg_files.keep(job.outputs["secagg"], kept)
            assert (kept / "ledger.json").read_text() == "old and key"
            assert seat.last_request_at is not None
            seat.dismiss()
            assert process.wait(30) == 0
        finally:
            process.kill()
    assert list(secagg.glob("*")) == []


def test_the_agent_keeps_the_state_that_it_wrote_until_its_run_is_released(endpoint, tmp_path):
    seat = endpoint.seat()
    secrets, work, kept = tmp_path / "secrets", tmp_path / "work", tmp_path / "kept"
    for directory in (secrets, kept):
        directory.mkdir()
    (secrets / "token").write_text(seat.token)
    (secrets / "authority.pem").write_bytes(endpoint.authority)
    fab = app_of(COUNTER)
    digest = hashlib.sha256(fab).hexdigest()
    state = TaskState(DirectoryStore(tmp_path / "store"), frozenset({run_key("a")}), StateRef(run="a"))

    def run(number, *, may_fetch, scratch_mib=64):
        job = job_of(
            tmp_path, number, digest=digest, threads=1, gpu_left_s=None, secagg=str(tmp_path / "home" / "secagg"),
            limits={"memory_mib": None, "time_s": 60.0, "cpu_s": None}, step={"run": "a"},
        )  # fmt: skip
        job.inputs["bundle"].write_bytes(fab)
        write_message(job.inputs["received"], digest)
        secagg_files.pack(kept, job.inputs["secagg"])
        job.order["state"] = state_files.offer(state, job.inputs if may_fetch else {}, scratch_mib)
        job.outputs["state"] = tmp_path / f"{number}-changes"
        job.directories["state"] = tmp_path / f"{number}-uploads"
        job.directories["state"].mkdir()
        seat.offer(job)
        seat.wait(job, 120)
        if job.outputs["state"].exists():
            state_files.keep(job.outputs["state"], job.directories["state"], state, job.order["state"])
        return job.outcome

    argv = [sys.executable, "-m", "edge.runner.pod_agent", "--address", f"127.0.0.1:{endpoint.port}"]
    argv += ["--secrets", str(secrets), "--work", str(work)]
    with subprocess.Popen(argv, env={**os.environ, "FLWR_HOME": str(work)}, stdout=subprocess.DEVNULL) as process:
        try:
            for number in (1, 2):
                assert run(number, may_fetch=False)["failure"] == ""
            seat.release("a")
            wait_until(lambda: not (work / "site-state").exists(), 60, "the deletion")
            refused = run(3, may_fetch=True, scratch_mib=1)
            assert "tasks.scratchMiB" in refused["failure"]
            assert ("it needs" in refused["failure"], "it needs" in refused["output"]) == (False, True)
            assert run(4, may_fetch=True)["failure"] == ""
            seat.dismiss()
            assert process.wait(30) == 0
        finally:
            process.kill()
    assert state.store.read(f"{run_key('a')}/result-count")[:] == b"x" * 3_000_000


COUNTER = """
@app.train()
def train(message, context):
    from fl.flower.grid import files
    from fl.worker.state_store import run_key
    store, key = files.state_store(), run_key("a") + "/result-count"
    store.write(key, [store.read(key) or b"", b"x" * 1_000_000])
    return reply(message, done=True)
"""

LEDGER = """
import pathlib
@app.train()
def train(message, context):
    home = pathlib.Path("DIRECTORY")
    ledger = home / "ledger.json"
    ledger.write_text(ledger.read_text() + " and " + (home / "identity.key").read_text())
    from fl.flower.grid import files
    files._store.reply.write_bytes(files._store.model.read_bytes() + b", trained")
    return reply(message, done=True)
"""


def write_message(path, digest, node_config=None, content=None):
    """Write a task's input file, as the runner does."""
    from flwr.app import ConfigRecord, Context, RecordDict
    from flwr.app.message import remove_content_from_message
    from flwr.common.serde import context_to_proto, message_to_proto
    from flwr.supercore.inflatable.inflatable_object import get_all_nested_objects

    from fl.flower.wire.messages import ensure_identity

    ensure_identity()
    content = content or RecordDict({"question": ConfigRecord({"x": 1})})
    message = Message(content, dst_node_id=7, message_type="train")
    message.metadata.__dict__["_run_id"] = 5
    message.metadata.__dict__["_message_id"] = message.object_id
    pieces = {key: piece.deflate() for key, piece in get_all_nested_objects(message).items()}
    head = message_to_proto(remove_content_from_message(message))
    head.metadata.message_id = message.object_id
    task = Task(1, 5, 7, True, digest, head.SerializeToString())
    context = Context(run_id=5, node_id=7, node_config=node_config or {}, state=RecordDict(), run_config={})
    writer = task_file.Writer(path)
    clientapp.write_input(writer, task, context_to_proto(context).SerializeToString())
    for key, piece in pieces.items():
        writer.add(clientapp.OBJECT + key, piece)
    writer.finish()


def test_a_pod_can_only_append_to_the_privacy_ledger(tmp_path):
    home, pod, parcelled = tmp_path / "home", tmp_path / "pod", tmp_path / "parcel"
    home.mkdir()

    def payment(number):
        return Charge(run="digits", round=number, rho=0.1, answers=9, terms="", question="")

    Ledger(home / FILE).charge(payment(1))
    first = (home / FILE).read_bytes()
    secagg_files.pack(home, parcelled)
    assert first not in parcelled.read_bytes()
    before = secagg_files.unpack(parcelled, pod)
    Ledger(pod / FILE).charge(payment(2))
    assert secagg_files.changed(pod, before, parcelled)
    secagg_files.keep(parcelled, home)
    assert Ledger(home / FILE).read().runs["digits"].answers == 2

    writer = task_file.Writer(parcelled)
    writer.add(FILE, first)
    writer.finish()
    with pytest.raises(StorageError, match="entries are missing"):
        secagg_files.keep(parcelled, home)
    assert Ledger(home / FILE).read().runs["digits"].answers == 2


def test_a_pod_may_upload_only_ledgers_and_receipts(tmp_path):
    home = tmp_path / "home"
    home.mkdir()
    (home / "identity.key").write_text("mine")
    for name in ("identity.key", "policy.toml", "../policy.toml", "receipts/../../x.json", "receipts/a.json"):
        writer = task_file.Writer(tmp_path / "forged")
        writer.add(name, b"forged")
        writer.finish()
        with pytest.raises(StorageError, match="which it may not change"):
            secagg_files.keep(tmp_path / "forged", home)
    assert (home / "identity.key").read_text() == "mine"
    assert sorted(path.name for path in tmp_path.iterdir()) == ["forged", "home"]


def test_numbered_uploads_stay_in_their_directory_and_each_transfer_is_a_sign_of_life(endpoint, tmp_path):
    seat, job = endpoint.seat(), job_of(tmp_path)
    job.directories["state"] = tmp_path / "uploads"
    job.directories["state"].mkdir()
    seat.offer(job)
    for name in ("state-1000", "state-..", "state-", "other-1"):
        assert ask(endpoint, seat.token, f"/v1/task/1/{name}", b"", "PUT")[0] == 404
    assert ask(endpoint, seat.token, "/v1/task/1/state-7", b"content", "PUT")[0] == 200
    assert {path.name: path.read_bytes() for path in job.directories["state"].iterdir()} == {"7": b"content"}
    uploaded_at = job.transferred_at
    assert seat.last_request_at == uploaded_at > 0
    ask(endpoint, seat.token, "/v1/task/1/bundle")
    wait_until(lambda: job.transferred_at > uploaded_at, 60, "the download")
