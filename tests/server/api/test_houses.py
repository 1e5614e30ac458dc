"""Sign-in at a certified OIDC provider that is configured to behave like Keycloak, Entra ID, Google and Dex."""

import httpx
import pytest

from server.settings.access import OidcConfig
from tests.support import control_planes
from tests.support import identity_provider as idp

BACK = "https://fl.example.org/api/v1/oidc/callback"

pytestmark = [pytest.mark.download, pytest.mark.skipif(bool(idp.missing()), reason=idp.missing()), pytest.mark.extended]


def sign_in(folder, issuer, control_plane=None, **options):
    """Follow a sign-in's redirects, and return the control plane, the browser and the final response."""
    if control_plane is None:
        folder.joinpath("secret").write_text(idp.SECRET)
        folder.joinpath("secret").chmod(0o600)
        config = OidcConfig(issuer=issuer, client_id=idp.CLIENT, secret_file=folder / "secret", **options)
        control_plane = control_planes.create(folder, oidc_config=config, public_url="https://fl.example.org")
    browser = control_plane.client(None)
    answer = browser.get("/api/v1/oidc/start", params={"to": "/runs"}, follow_redirects=False)
    with httpx.Client(timeout=10) as outside:
        while answer.status_code in (302, 303) and answer.headers["location"] != "/runs":
            to = answer.headers["location"]
            at_house = to.startswith(issuer) or (to.startswith("/") and str(answer.url).startswith(issuer))
            answer = outside.get(httpx.URL(issuer).join(to)) if at_house else browser.get(to, follow_redirects=False)
    return control_plane, browser, answer


@pytest.mark.parametrize(
    ("house", "options"),
    [
        ("keycloak", {"roles": {"fl-admins": "admin"}}),
        ("keycloak", {"roles": {"/fl-admins": "admin"}}),
        ("entra", {"roles": {"6f0d1c2e-4b7a-4c1d-9a53-0f5d2e7c8b11": "admin"}}),
        ("google", {"roles": {"ada@example.org": "admin"}}),
        ("dex", {"roles": {"fl-admins": "admin"}}),
    ],
)
def test_an_admin_signs_in_with_the_default_scopes(tmp_path, house, options):
    with idp.serving(house, BACK) as issuer:
        _, browser, answer = sign_in(tmp_path, issuer, **options)
    assert answer.headers.get("location") == "/runs", answer.text
    assert browser.get("/api/v1/me").json()["role"] == "admin"


def test_scopes_that_are_refused_are_named_with_the_key_that_sets_them(tmp_path):
    with idp.serving("keycloak", BACK) as issuer:
        _, _, answer = sign_in(tmp_path, issuer, scopes=("openid", "email", "groups"))
    assert answer.status_code == 401
    assert "refuses the scopes openid email groups" in answer.json()["detail"]
    assert answer.json()["hint"] == "ask an admin to set [oidc] scopes"


def test_missing_groups_are_reported(tmp_path):
    with idp.serving("google", BACK, person={"email": "ada@example.org"}) as issuer:
        _, _, answer = sign_in(tmp_path, issuer, roles={"fl-admins": "admin"})
    assert "ada@example.org has no role here; groups: none" in answer.json()["detail"]


def test_an_unreachable_provider_is_reported_with_a_workaround(tmp_path):
    _, _, answer = sign_in(tmp_path, "http://127.0.0.1:9")
    assert answer.status_code == 503
    assert "the identity provider 127.0.0.1:9 cannot be reached" in answer.json()["detail"]
    assert answer.json()["hint"] == "sign in with an access token instead"


def test_keys_that_rotate_are_fetched(tmp_path, monkeypatch):
    monkeypatch.setattr("server.api.oidc.MIN_KEY_REFRESH_S", 0.0)
    with idp.serving("dex", BACK) as issuer:
        control_plane, _, answer = sign_in(tmp_path, issuer, roles={"fl-admins": "admin"})
        assert answer.headers.get("location") == "/runs", answer.text
    port = int(issuer.rpartition(":")[2])
    with idp.serving("dex", BACK, port=port):
        _, browser, answer = sign_in(tmp_path, issuer, control_plane)
    assert answer.headers.get("location") == "/runs", answer.text
    assert browser.get("/api/v1/me").json()["role"] == "admin"
