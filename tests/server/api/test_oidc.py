"""Sign-in at an identity provider on loopback, with valid and with forged tokens."""

import dataclasses
import urllib.parse

import pytest

from fl.errors import ConfigError
from server.api import oidc
from server.api.app import create_app
from server.api.oidc import local_path, role_of
from server.events.hub import EventHub
from server.home import Home
from server.settings.access import OidcConfig
from tests.support import control_planes, provider

pytestmark = pytest.mark.guarantee

START = "/api/v1/oidc/start"
ROLES = {"fl-operators": "operator", "fl-admins": "admin", "fl-viewers": "viewer"}


@pytest.fixture
def idp():
    with provider.serving() as running:
        yield running


def a_control_plane(folder, idp, options=None, **changes):
    folder.joinpath("secret").write_text(provider.SECRET)
    folder.joinpath("secret").chmod(0o600)
    settings = {"issuer": idp.issuer, "client_id": provider.CLIENT, "secret_file": folder / "secret", "roles": ROLES}
    return control_planes.create(
        folder,
        oidc_config=OidcConfig(**{**settings, **changes}),
        public_url="https://fl.example.org/",
        **(options or {}),
    )


@pytest.fixture
def control_plane(tmp_path, idp):
    return a_control_plane(tmp_path, idp)


def come_back(idp, browser, to="/runs"):
    """Follow the redirect to the provider, and return the callback URL."""
    sent = browser.get(START, params={"to": to}, follow_redirects=False)
    assert sent.status_code == 303, sent.text
    target = urllib.parse.urlsplit(sent.headers["location"])
    assert sent.headers["location"].startswith(idp.issuer + "/authorize?")
    return idp.authorise(dict(urllib.parse.parse_qsl(target.query)))


def sign_in(control_plane, idp, **options):
    browser = control_plane.client(None)
    return browser, browser.get(come_back(idp, browser, **options), follow_redirects=False)


def test_a_user_signs_in_with_the_role_of_their_groups(control_plane, idp):
    browser, answer = sign_in(control_plane, idp)
    assert (answer.status_code, answer.headers["location"]) == (303, "/runs")
    me = browser.get("/api/v1/me").json()
    assert (me["name"], me["role"], me["projects"]) == ("ada", "operator", ["*"])
    assert me["csrf"]
    row = control_plane.client().get("/api/v1/users").json()[0]
    assert row["has_provider"]


def test_changed_groups_apply_at_the_next_sign_in_and_are_audited(control_plane, idp):
    sign_in(control_plane, idp)
    idp.claims["groups"] = ["fl-viewers"]
    browser, _ = sign_in(control_plane, idp)
    assert browser.get("/api/v1/me").json()["role"] == "viewer"
    actions = [row["action"] for row in control_plane.client().get("/api/v1/audit").json()["items"]]
    assert actions[:2] == ["session.open", "user.role"]


def test_projects_come_from_groups(tmp_path, idp):
    control_plane = a_control_plane(tmp_path, idp, projects={"fl-operators": ["xray"], "others": ["mri"]})
    browser, _ = sign_in(control_plane, idp)
    assert browser.get("/api/v1/me").json()["projects"] == ["xray"]


def test_groups_are_taken_from_userinfo_where_the_token_has_none_unless_it_is_somebody_elses(control_plane, idp):
    del idp.claims["groups"]
    idp.userinfo = {"sub": "u-1", "groups": ["fl-admins"]}
    browser, _ = sign_in(control_plane, idp)
    assert browser.get("/api/v1/me").json()["role"] == "admin"
    idp.userinfo = {"sub": "u-2", "groups": ["fl-admins"]}
    _, answer = sign_in(control_plane, idp)
    assert answer.status_code == 401
    assert "has no role here; groups: none" in answer.json()["detail"]


def test_rotated_keys_are_fetched_with_a_minimum_interval(control_plane, idp, monkeypatch):
    sign_in(control_plane, idp)
    idp.rotate()
    monkeypatch.setattr(oidc, "MIN_KEY_REFRESH_S", 60.0)
    _, answer = sign_in(control_plane, idp)
    assert answer.status_code == 401
    monkeypatch.setattr(oidc, "MIN_KEY_REFRESH_S", 0.0)
    _, answer = sign_in(control_plane, idp)
    assert answer.status_code == 303, answer.text


@pytest.mark.parametrize(
    "lie",
    [
        {"nonce": "of another sign-in"},
        {"nonce": None},
        {"aud": "another-client"},
        {"aud": ["another-client", provider.CLIENT], "azp": "another-client"},
        {"iss": "https://other.example"},
        {"exp": 1},
        {"exp": None},
        {"sub": None},
    ],
)
def test_a_token_that_is_not_for_this_very_sign_in_is_refused(control_plane, idp, lie):
    idp.lies = lie
    browser, answer = sign_in(control_plane, idp)
    assert answer.status_code == 401, answer.text
    assert "identity provider's token" in answer.json()["detail"]
    assert browser.get("/api/v1/me").status_code == 401


def test_a_token_signed_with_the_public_key_as_a_secret_is_refused(control_plane, idp):
    idp.forge_with_public_key()
    _, answer = sign_in(control_plane, idp)
    assert answer.status_code == 401


def test_unsupported_keys_are_skipped(control_plane, idp):
    telematics = {"kty": "EC", "crv": "BP-256", "x": "AA", "y": "AA", "kid": "idp"}
    idp.more_keys = [
        {**telematics, "crv": "brainpoolP256r1"},
        telematics,
        {"kty": "AKP", "alg": "ML-DSA-44", "pub": "AA"},
    ]
    _, answer = sign_in(control_plane, idp)
    assert answer.status_code == 303, answer.text


def test_a_groups_overage_is_reported(control_plane, idp):
    del idp.claims["groups"]
    idp.claims["_claim_names"] = {"groups": "src1"}
    _, answer = sign_in(control_plane, idp)
    assert "groups: none: too many for the token" in answer.json()["detail"]


def test_a_token_signed_by_somebody_else_is_refused(control_plane, idp):
    from joserfc.jwk import RSAKey

    idp.signs_with = RSAKey.generate_key(2048, {"kid": "first"})
    _, answer = sign_in(control_plane, idp)
    assert answer.status_code == 401


def test_a_code_that_another_browser_was_given_is_refused(control_plane, idp):
    victim, thief = control_plane.client(None), control_plane.client(None)
    link = come_back(idp, thief)
    answer = victim.get(link, follow_redirects=False)
    assert (answer.status_code, answer.json()["detail"]) == (
        401,
        "this sign-in was not started in this browser, or has expired",
    )


def test_a_sign_in_started_at_one_replica_completes_at_another(control_plane, idp, tmp_path):
    browser = control_plane.client(None)
    link = come_back(idp, browser)
    secret = OidcConfig(issuer=idp.issuer, client_id=provider.CLIENT, secret_file=tmp_path / "secret", roles=ROLES)
    other = create_app(
        home=Home(tmp_path / "home"),
        store=control_plane.store,
        actions=control_plane.actions,
        live=EventHub(),
        oidc_config=secret,
        public_url="https://fl.example.org/",
    )
    there = dataclasses.replace(control_plane, app=other).client(None)
    there.cookies.update(browser.cookies)
    assert there.get(link, follow_redirects=False).status_code == 303
    assert there.get("/api/v1/me").json()["name"] == "ada"

    # The session is in the shared store, so it is valid at the first replica too.
    browser.cookies.update(there.cookies)
    assert browser.get("/api/v1/me").json()["name"] == "ada"


@pytest.mark.parametrize("change", [{"state": "x"}, {"verifier": "x" * 43}, {"nonce": "x"}, {"until_s": 1.0}, None])
def test_a_tampered_cookie_fails_the_sign_in(control_plane, idp, change):
    browser = control_plane.client(None)
    link = come_back(idp, browser)
    name = "__Host-fedfleet-oidc"
    begun = oidc.Pending.of(browser.cookies[name])
    browser.cookies.set(
        name, str(dataclasses.replace(begun, **change)) if change else "bm9uc2Vuc2U", domain="fl.example.org"
    )
    answer = browser.get(link, follow_redirects=False)
    assert answer.status_code == 401, answer.text
    assert control_plane.client().get("/api/v1/users").json() == []


def test_a_tampered_cookie_cannot_redirect_to_another_site(control_plane, idp):
    browser = control_plane.client(None)
    link = come_back(idp, browser)
    name = "__Host-fedfleet-oidc"
    begun = dataclasses.replace(oidc.Pending.of(browser.cookies[name]), to="https://evil.example/")
    browser.cookies.set(name, str(begun), domain="fl.example.org")
    assert browser.get(link, follow_redirects=False).headers["location"] == "/"


def test_a_callback_works_once(control_plane, idp):
    browser = control_plane.client(None)
    link = come_back(idp, browser)
    assert browser.get(link, follow_redirects=False).status_code == 303
    assert browser.get(link, follow_redirects=False).status_code == 401


def test_a_user_without_a_role_is_refused_and_not_created(control_plane, idp):
    idp.claims["groups"] = ["cooks"]
    _, answer = sign_in(control_plane, idp)
    assert "ada has no role here; groups: cooks" in answer.json()["detail"]
    assert control_plane.client().get("/api/v1/users").json() == []


def test_a_disabled_user_cannot_sign_in(control_plane, idp):
    sign_in(control_plane, idp)
    control_plane.users.add_user(control_planes.OPERATOR, "bob", "admin")
    control_plane.users.disable_user(control_planes.OPERATOR, "ada")
    _, answer = sign_in(control_plane, idp)
    assert answer.status_code == 422
    assert "ada is disabled at this centre" in answer.json()["detail"]


def test_an_unreachable_provider_is_reported_and_tokens_still_work(tmp_path, idp):
    control_plane = a_control_plane(tmp_path, idp, issuer="http://127.0.0.1:9")
    answer = control_plane.client(None).get(START, follow_redirects=False)
    assert answer.status_code == 503
    assert "cannot be reached" in answer.json()["detail"]
    assert control_plane.client().get("/api/v1/me").status_code == 200


def test_another_issuer_at_the_same_address_is_refused(tmp_path, idp):
    control_plane = a_control_plane(tmp_path, idp, issuer=idp.issuer + "/")
    answer = control_plane.client(None).get(START, follow_redirects=False)
    assert "reports a different issuer" in answer.json()["detail"]


@pytest.mark.parametrize(
    ("to", "expected"),
    [
        ("/runs?state=active", "/runs?state=active"),
        ("https://evil.example/", "/"),
        ("//evil.example", "/"),
        ("/\\evil.example", "/"),
        ("javascript:alert(1)", "/"),
        ("runs", "/"),
        ("", "/"),
    ],
)
def test_the_redirect_after_sign_in_is_always_local(to, expected):
    assert local_path(to) == expected


@pytest.mark.parametrize(
    ("groups", "default", "expected"),
    [
        (["fl-viewers", "fl-admins"], "", "admin"),
        (["cooks"], "", ""),
        (["cooks"], "viewer", "viewer"),
        (["fl-viewers"], "operator", "viewer"),
    ],
)
def test_the_highest_role_of_all_groups_counts(groups, default, expected):
    config = OidcConfig(issuer="https://idp", client_id="x", roles=ROLES, default_role=default)
    assert role_of(config, groups) == expected


def test_an_invalid_configuration_is_refused(tmp_path):
    with pytest.raises(ConfigError, match="must begin with https"):
        OidcConfig(issuer="http://idp.example.org", client_id="x")
    with pytest.raises(ConfigError, match="unknown role admn"):
        OidcConfig(issuer="https://idp", client_id="x", roles={"a": "admn"})
    file = tmp_path / "secret"
    file.write_text("s")
    file.chmod(0o644)
    with pytest.raises(ConfigError, match="can be read by others"):
        OidcConfig(issuer="https://idp", client_id="x", secret_file=file).secret()
