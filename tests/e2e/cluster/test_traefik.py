"""The chart's Ingress, served by a real Traefik: the dashboard, the API, Flower's CLI and a large release."""

import hashlib
import json
import os
import re
import ssl
import subprocess
import time
import types

import httpx
import numpy as np
import onnx
import pytest

from fl.system.processes.supervision import program
from helm import tools
from tests.support.cluster import traefik
from tests.support.cluster.centre import HOME, NAMESPACE
from tests.support.cluster.kube import KUBECONFIG
from tests.support.cluster.sites import RUN
from tests.support.flwr_cli import CONNECTION, Flwr
from tests.support.post import Certificate

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(900), pytest.mark.extended]

HOST = "localhost"
LARGE_BYTES = 200_000_000


@pytest.fixture(scope="module")
def ingress(kube, centre, tmp_path_factory):
    """The centre behind Traefik, after the command in the chart's notes has been run."""
    folder = tmp_path_factory.mktemp("traefik")
    ca = Certificate(folder, HOST).ca_file
    private_key, begin, chain = (folder / "server.pem").read_text().partition("-----BEGIN CERTIFICATE")
    secret = {"metadata": {"name": "dashboard"}, "stringData": {"tls.crt": begin + chain, "tls.key": private_key}}
    kube.core.create_namespaced_secret(NAMESPACE, secret)
    wanted = {"enabled": True, "host": HOST, "className": "traefik", "tlsSecret": "dashboard"}
    try:
        with traefik.running(kube, folder / "traefik.log") as (plain_port, port):
            notes = centre.install(control={**centre.values()["control"], "ingress": wanted})
            centre.wait_ready()
            (command,) = re.findall(r"kubectl [^\n]* create secret .*? apply -f -", notes, re.DOTALL)
            path = f"{tools.program('kubectl').parent}:{os.environ['PATH']}"
            env = {"PATH": path, "KUBECONFIG": str(KUBECONFIG), "HOME": str(folder)}
            subprocess.run(["sh", "-c", command], env=env, check=True)
            made = types.SimpleNamespace(
                url=f"https://{HOST}:{port}", plain_url=f"http://{HOST}:{plain_port}", ca=ca, token=centre.token
            )
            with browser_at(made) as browser:
                kube.wait(lambda: is_healthy(browser), "Traefik reaches the control plane", 120)
            yield made
    finally:
        centre.install()
        for name in ("dashboard", "fl-server-ca"):
            kube.delete("Secret", name, NAMESPACE)


def browser_at(ingress):
    trust, headers = ssl.create_default_context(cafile=ingress.ca), {"Origin": ingress.url}
    return httpx.Client(base_url=ingress.url, verify=trust, headers=headers, trust_env=False, timeout=60)


def is_healthy(browser):
    try:
        return browser.get("/healthz").is_success
    except httpx.TransportError:
        return False


def sign_in(browser, ingress):
    return browser.post("/sign-in", data={"token": ingress.token.read_text().strip()}, follow_redirects=True)


def test_a_browser_signs_in_to_the_dashboard_and_only_over_https(ingress):
    with browser_at(ingress) as browser:
        assert browser.get("/api/v1/me").status_code == 401
        page = sign_in(browser, ingress).raise_for_status()
        assert browser.get(re.search(r'href="(/[^"]*\.css[^"]*)"', page.text)[1]).is_success
        assert browser.get("/api/v1/me").json()["name"] == "operator"
        assert browser.get(f"{ingress.plain_url}/healthz").status_code == 404


def test_an_event_stream_is_not_buffered_and_outlasts_the_read_timeout(ingress):
    with browser_at(ingress) as browser:
        sign_in(browser, ingress)
        with browser.stream("GET", "/api/v1/events") as stream:
            timeout_at = time.monotonic() + traefik.READ_TIMEOUT_S + 1
            assert any(time.monotonic() > timeout_at for _ in stream.raise_for_status().iter_lines())


def test_flowers_cli_logs_in_and_streams_a_run(ingress, centre, fleet, tmp_path):
    flwr = Flwr(tmp_path, ingress.url.removeprefix("https://"), ingress.ca)
    with browser_at(ingress) as browser:
        sign_in(browser, ingress)

        def through_traefik(method):  # the login's URL has the centre's public URL, which the other tests need
            return lambda url, **options: method(url.removeprefix(centre.url), **options)

        visitor = types.SimpleNamespace(get=through_traefik(browser.get), post=through_traefik(browser.post))
        assert "Login successful" in flwr.login(visitor)
    output = flwr.run("run", ".", CONNECTION, "--federation", "@fedfleet/default", "--stream")
    assert "hello 1.0\n" in output, fleet.describe()


def test_a_model_of_200_mb_is_released(ingress, centre, fleet, tmp_path):
    def fl(*words, at_centre=True):
        server = ("--server", ingress.url, "--token-file", ingress.token, "--ca", ingress.ca) if at_centre else ()
        done = subprocess.run([program("fl"), *words, *server], cwd=tmp_path, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    (tmp_path / "run.toml").write_text(RUN.format(rounds=1))
    fl("run", "start", "run.toml")
    fl("model", "promote", str(max(it["number"] for it in json.loads(fl("model", "list", "--json")))), "large")
    fl("model", "export", "large", "large.onnx")
    model = onnx.load(tmp_path / "large.onnx")
    padding = np.frombuffer(np.random.default_rng(0).bytes(LARGE_BYTES), np.uint8)
    model.graph.initializer.append(onnx.numpy_helper.from_array(padding, "padding"))
    onnx.save(model, tmp_path / "large.onnx")
    digest = hashlib.sha256((tmp_path / "large.onnx").read_bytes()).hexdigest()
    fl("model", "key", "release.key", at_centre=False)

    out = fl("model", "release", "large", "--key", "release.key", "--file", "large.onnx", "--detach", "--json")
    assert (json.loads(out)["digest"], json.loads(out)["size_bytes"] > LARGE_BYTES) == (digest, True)
    stored = centre.inside("find", f"{HOME}/models", "-name", f"*{digest}*").strip()
    assert centre.inside("sha256sum", stored).split()[0] == digest
    fl("model", "withdraw", "large")
    centre.inside("rm", stored)  # later tests back up the centre
