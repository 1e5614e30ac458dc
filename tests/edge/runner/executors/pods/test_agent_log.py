"""A task pod's stdout is a cluster log, so a task's output and errors go to the runner instead."""

import hashlib
import json
import os
import subprocess
import sys

from edge.runner.executors import secagg_files
from edge.runner.executors.pods import agent_log
from tests.edge.runner.executors.pods.test_pods import endpoint, job_of, write_message  # noqa: F401  # endpoint is a fixture
from tests.support.marked_records import MARKER
from tests.support.probe_apps import app_of

APP = f"""
import os
@app.train()
def train(message, context):
    os.write(1, b"stdout {MARKER}")
    os.write(2, b"stderr {MARKER}")
    raise ValueError("{MARKER}")
"""


def test_a_tasks_output_and_error_reach_the_runner_but_not_the_pods_log(endpoint, tmp_path):  # noqa: F811
    seat, fab = endpoint.seat(), app_of(APP)
    secrets, work, empty = tmp_path / "secrets", tmp_path / "work", tmp_path / "empty"
    secrets.mkdir()
    empty.mkdir()
    (secrets / "token").write_text(seat.token)
    (secrets / "authority.pem").write_bytes(endpoint.authority)
    digest, limits = hashlib.sha256(fab).hexdigest(), {"memory_mib": None, "time_s": 200.0, "cpu_s": None}
    job = job_of(tmp_path, 3, digest=digest, threads=1, gpu_left_s=None, secagg=str(tmp_path / "keys"), limits=limits)
    job.inputs["bundle"].write_bytes(fab)
    write_message(job.inputs["received"], digest)
    secagg_files.pack(empty, job.inputs["secagg"])
    argv = [sys.executable, "-m", "edge.runner.pod_agent", "--address", f"127.0.0.1:{endpoint.port}"]
    argv += ["--secrets", str(secrets), "--work", str(work)]
    env = {**os.environ, "FLWR_HOME": str(work), "FEDFLEET_LOG_FORMAT": "json"}
    with subprocess.Popen(argv, env=env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        try:
            seat.offer(job)
            seat.wait(job, 200)
            seat.dismiss()
            printed = process.communicate(timeout=60)[0]
        finally:
            process.kill()
    assert job.outcome["output"] == f"stdout {MARKER}stderr {MARKER}"
    assert f"ValueError: {MARKER}" in job.outcome["raised"]
    assert MARKER not in printed
    assert [json.loads(line)["message"] for line in printed.splitlines()][:2] == [
        "task 3: started",
        "task 3: the app raised an error (details: runner.log in the site's pod)",
    ]


def test_only_the_end_of_a_long_output_is_sent_and_only_once(tmp_path):
    (tmp_path / "output.log").write_bytes(b"abc" + b"x" * agent_log.MAX_OUTPUT_BYTES)
    log = agent_log.AgentLog(tmp_path)
    assert log.take_output() == "[3 earlier bytes are omitted]\n" + "x" * agent_log.MAX_OUTPUT_BYTES
    assert log.take_output() == ""


def test_endless_output_does_not_fill_the_pods_disk_and_later_lines_still_arrive(tmp_path):
    log = agent_log.AgentLog(tmp_path)
    with (tmp_path / "output.log").open("ab", buffering=0) as file:
        for _ in range(12):
            file.write(b"x" * 2**20)
            log.take_output()
            file.write(b"a line\n")
            assert log.take_output() == "a line\n"
            assert os.fstat(file.fileno()).st_size <= 4 * 2**20
