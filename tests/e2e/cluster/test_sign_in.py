"""Browser sign-in at a centre in the cluster, with a real identity provider, a private CA and the NetworkPolicy."""

import pytest

from tests.support import browser
from tests.support import identity_provider as idp
from tests.support.cluster import egress
from tests.support.cluster.centre import NAMESPACE
from tests.support.cluster.kube import OUTER

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(600), pytest.mark.extended]


def test_the_charts_network_policy_lets_an_admin_sign_in(centre):
    policies = centre.kube.list("NetworkPolicy", NAMESPACE, "networking.k8s.io/v1")
    denying = [policy for policy in policies if "egress" not in policy["spec"]]
    where = {"host": OUTER, "port": centre.provider_port, "pem": centre.directory / "server.pem"}
    with idp.serving("keycloak", f"{centre.url}/api/v1/oidc/callback", **where), browser.launched() as chromium:
        page = chromium.new_page(ignore_https_errors=True)
        page.set_default_timeout(120_000)

        def sign_in():
            page.goto(f"{centre.url}/runs")
            page.get_by_role("link", name="single sign-on").click()

        with egress.enforced(denying, centre.pod()):
            sign_in()
            page.get_by_text("cannot be reached").wait_for()
        with egress.enforced(policies, centre.pod()):
            sign_in()
            page.get_by_text("ada, admin").wait_for()
        assert page.url == f"{centre.url}/runs"
