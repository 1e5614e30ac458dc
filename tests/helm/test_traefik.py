"""When the centre's chart configures Traefik. ``tests/e2e/cluster/test_traefik.py`` runs the result."""

import pytest

from tests.support.charts import NEWEST, manifests, of_kind, only

INGRESS = "control.ingress.enabled=true,control.ingress.host=dashboard.example.org"
TRAEFIK = "control.ingress.className=traefik"
SERVED = "traefik.io/v1alpha1"


def render(values, api="", case="minimal"):
    options = ("--api-versions", f"{api}/ServersTransport") if api else ()
    return manifests("fl-server", case, NEWEST, "--set", f"{INGRESS},{values}".rstrip(","), *options)


@pytest.mark.parametrize(
    ("values", "api", "case", "secret"),
    [
        (TRAEFIK, "", "minimal", "fl-fl-server-ca"),
        ("control.ingress.className=public", SERVED, "minimal", "fl-fl-server-ca"),
        ("", "traefik.containo.us/v1alpha1", "api", "fl-fl-server-ca"),
        ("control.ingress.caSecret=own,control.port=443", "", "minimal", "own"),
    ],
)
def test_the_service_behind_the_ingress_names_a_transport_that_verifies_the_centre(values, api, case, secret):
    documents = render(values, api, case)
    transport, ingress = only(documents, "ServersTransport"), only(documents, "Ingress")
    backend = ingress["spec"]["rules"][0]["http"]["paths"][0]["backend"]["service"]["name"]
    reference = "{namespace}-{name}@kubernetescrd".format(**transport["metadata"])
    assert only(documents, "Service", backend)["metadata"]["annotations"] == {
        "traefik.ingress.kubernetes.io/service.serversscheme": "https",
        "traefik.ingress.kubernetes.io/service.serverstransport": reference,
    }
    assert transport["apiVersion"] == (api or SERVED)
    assert (transport["spec"]["serverName"], transport["spec"]["rootCAsSecrets"]) == ("localhost", [secret])


def test_a_certificate_of_a_public_ca_is_verified_for_the_dashboards_host():
    spec = only(render(f"{TRAEFIK},settings.control.certificate_file=/run/tls.crt"), "ServersTransport")["spec"]
    assert (spec["serverName"], "rootCAsSecrets" in spec) == ("dashboard.example.org", False)


@pytest.mark.parametrize(
    "values",
    [
        "control.ingress.className=nginx",
        f"{TRAEFIK},control.port=443",
        f"{TRAEFIK},settings.control.insecure_http=true",
    ],
)
def test_a_release_that_can_work_without_a_transport_gets_none(values):
    documents = render(values)
    assert not of_kind(documents, "ServersTransport")
    assert "traefik.ingress" not in str(documents)
