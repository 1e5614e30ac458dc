"""Whatever sends a token to the control plane verifies its certificate."""

import pytest

from fl.errors import ConfigError
from server.client import Client
from tests.helm.test_platforms import notes, render
from tests.support.charts import CASES, only, refusal, text
from tests.support.errors import raises_error

INGRESS = "control.ingress.enabled=true,control.ingress.host=dashboard.example.org"
ROUTE = "control.gatewayApi.enabled=true,control.gatewayApi.host=a.example.org,control.gatewayApi.parentRefs[0].name=e"
NGINX = "nginx.ingress.kubernetes.io/proxy-ssl-"


@pytest.mark.parametrize(("chart", "case"), CASES)
def test_no_manifest_skips_verification(chart, case):
    assert "insecureSkipVerify" not in text(chart, case)


@pytest.mark.parametrize(
    ("values", "key"),
    [
        ("monitoring.serviceMonitor.enabled=true", "monitoring.serviceMonitor.caConfigMap"),
        (ROUTE, "control.gatewayApi.caConfigMap"),
    ],
)
def test_a_client_of_the_control_plane_needs_the_centres_ca(values, key):
    assert f"{key} is empty" in refusal("fl-server", "--set", values)
    assert "own-ca" in str(render("fl-server", f"{values},{key}=own-ca"))


@pytest.mark.parametrize(
    ("values", "name"),
    [(INGRESS, "localhost"), (f"{INGRESS},settings.control.certificate_file=/run/tls.crt", "dashboard.example.org")],
)
def test_ingress_nginx_verifies_the_control_plane(values, name):
    annotations = only(render("fl-server", values), "Ingress")["metadata"]["annotations"]
    found = [annotations[NGINX + key] for key in ("verify", "secret", "name")]
    assert found == ["on", "fl-system/fl-fl-server-ca", name]
    assert "fl-fl-server-ca" in notes("fl-server", values)


def test_a_command_sends_no_token_over_plain_http_beyond_loopback(tmp_path):
    (token := tmp_path / "token").touch(mode=0o600)
    token.write_text("token")
    with raises_error(ConfigError, "needs_tls"):
        Client.at("http://fl.example.org:8444", token)
    Client.at("http://127.0.0.1:8444", token).close()
