"""The parts of ``make test-host`` that need no host."""

import os
import subprocess

import pytest

from tests.support.acceptance import redaction, verdicts
from tests.support.acceptance.report import StepError
from tests.support.acceptance.tutorial import Tutorial
from tests.support.pages import ROOT


def test_every_block_of_the_tutorial_has_its_step(tmp_path):
    assert Tutorial(tmp_path).script("export", {"MODEL": 7}).startswith("fl model export 7 ")
    assert 'name = "sepsis"' in (tmp_path / "run.toml").read_text()


def test_the_host_is_never_taken_from_the_environment():
    argv = ["make", "--dry-run", "test-host", "DISTRO=k3s", "INSTALLED="]
    done = subprocess.run(argv, cwd=ROOT, env={**os.environ, "HOST": "laptop"}, capture_output=True, text=True)
    assert done.returncode == 2
    assert "name a disposable host" in done.stderr


@pytest.mark.parametrize(
    "text",
    [
        "via http://ada:s3cr3t@x@proxy:3128",
        "Proxy-Authorization: Basic s3cr3t",
        '{"token": "s3cr3t-s3cr3t"}',
        "--password=s3cr3t-s3cr3t",
        "eyJhbGc.eyJzdWI.s3cr3t",
        f"K10{'a' * 64}::server:s3cr3t",
        "-----BEGIN EC PRIVATE KEY-----\ns3cr3t",
    ],
)
def test_a_secret_of_the_host_is_recognised_by_its_form(text):
    assert "s3cr3t" not in redaction.redact(text, ())


@pytest.mark.parametrize("proxy", ["http://ada:a%2Fb@proxy:3128", "ada:a/b@proxy:3128"])
def test_a_proxy_password_is_removed_but_digests_stay(proxy):
    secrets = redaction.environment_secrets({"HTTPS_PROXY": proxy})
    image = f"localhost/fl-site@sha256:{'0f' * 32}"
    assert redaction.redact(f"a/b YWRhOmEvYg== {image}", secrets) == f"[redacted] [redacted] {image}"


@pytest.mark.parametrize("name", ["gpu", "network policy"])
@pytest.mark.parametrize("status", ["skipped", "warning", "failed", None])
def test_a_conformance_check_counts_only_if_it_passed(name, status):
    def judge(statuses):
        checks = [{"name": key, "status": value, "detail": ""} for key, value in statuses.items() if value]
        return verdicts.check_conformance("berlin", checks, has_gpu=True, distro="k3s")

    passed = dict.fromkeys(["task", "network policy", "gpu", "dataset sepsis"], "ok")
    assert judge(passed) == []
    with pytest.raises(StepError, match=name):
        judge(passed | {name: status})


@pytest.mark.parametrize("devices", [[], [None], ["cuda", "cpu"]])
def test_the_gpu_counts_as_used_only_if_the_sites_reported_it(devices):
    with pytest.raises(StepError, match="must be cuda"):
        verdicts.check_device({"sites": [{"name": device, "device": device} for device in devices]}, "cuda")


@pytest.mark.parametrize(("secagg", "survivors"), [(None, [3, 3]), ({"clip": 1}, [3]), ({"clip": 1}, [3, 2])])
def test_a_run_that_is_plain_short_or_without_a_site_fails(secagg, survivors):
    facts = {"config": {"secagg": secagg, "run": {"rounds": 2}}, "rounds": [{"survivors": n} for n in survivors]}
    with pytest.raises(StepError):
        verdicts.check_rounds(facts, 3)
