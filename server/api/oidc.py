"""Single sign-on with OpenID Connect: the authorisation code flow with PKCE (RFC 7636). Groups map to roles.

``/api/v1/oidc/start`` redirects the browser to the provider, which redirects it to ``/api/v1/oidc/callback`` with a
code. The code is exchanged for an ID token. The token is trusted only if the provider signed it for this client
(``aud``) and this sign-in (``nonce``), and the same browser started the sign-in (``state``, in a cookie).

The state of a pending sign-in is stored only in that cookie, so any API replica can handle the callback and abandoned
sign-ins use no memory. Tampering with the cookie only breaks the user's own sign-in. The provider accepts each code
once.
"""

from __future__ import annotations

import base64
import dataclasses
import hashlib
import hmac
import json
import logging
import secrets
import ssl
import threading
import time
import urllib.parse
from collections.abc import Mapping, Sequence
from typing import Annotated, Any, TypeVar

import httpx
from fastapi import FastAPI, Query, Request, Response
from fastapi.responses import RedirectResponse
from joserfc import jwt
from joserfc.errors import JoseError
from joserfc.jwk import JWKRegistry, KeySet

from fl.errors import UnreachableError
from fl.system.network import proxies
from server.api.auth import address_of
from server.api.context import Context, context_of
from server.api.errors import SignInError
from server.api.routes.users import set_cookie
from server.settings.access import ROLES, SCOPES, OidcConfig
from server.store import backup_log
from server.store.audit import Actor

log = logging.getLogger(__name__)
T = TypeVar("T")

START, CALLBACK = "/api/v1/oidc/start", "/api/v1/oidc/callback"
SIGN_IN_TIMEOUT_S = 600.0
"""How long a sign-in at the provider may take."""
CACHE_TTL_S = 3600.0
"""How long the provider's discovery document and keys are cached."""
MIN_KEY_REFRESH_S = 1.0
"""Minimum interval between key fetches, so that invalid tokens cannot flood the provider."""
TIMEOUT_S = 10.0
LEEWAY_S = 60
ALGORITHMS = ["RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512", "EdDSA", "Ed25519"]
"""Asymmetric algorithms only: anyone who knows the client secret could forge a token signed with it."""


@dataclasses.dataclass(frozen=True, slots=True)
class Pending:
    """The state of a pending sign-in."""

    state: str
    nonce: str
    verifier: str
    to: str
    until_s: float

    def __str__(self) -> str:
        """Encode the state as a cookie value."""
        return base64.urlsafe_b64encode(json.dumps(dataclasses.asdict(self)).encode()).decode().rstrip("=")

    @classmethod
    def of(cls, cookie: str) -> Pending | None:
        """Decode a cookie value; ``None`` if it is malformed."""
        try:
            facts = json.loads(base64.urlsafe_b64decode(cookie + "=" * (-len(cookie) % 4)))
            texts = {name: str(facts[name]) for name in ("state", "nonce", "verifier", "to")}
            return cls(**texts, until_s=float(facts["until_s"]))
        except (ValueError, KeyError, TypeError):
            return None


class Provider:
    """The identity provider.

    Args:
        config: The issuer and the client's credentials.

    Raises:
        ConfigError: If the secret's file cannot be used.
    """

    def __init__(self, config: OidcConfig) -> None:
        self.config = config
        self._secret = config.secret()
        context = ssl.create_default_context(cafile=str(config.ca_file)) if config.ca_file else None
        self._client = httpx.Client(timeout=TIMEOUT_S, transport=proxies.Transport(context), follow_redirects=False)
        self._lock = threading.Lock()
        self._found: tuple[float, dict[str, Any]] | None = None
        self._keys: tuple[float, KeySet] | None = None
        self._refuses_groups = False

    def addresses(self) -> dict[str, Any]:
        """Return the provider's discovery document.

        Raises:
            UnreachableError: If the provider is unreachable or reports a different issuer than configured.
        """
        with self._lock:
            if self._found is None or time.monotonic() - self._found[0] > CACHE_TTL_S:
                where = self.config.issuer.rstrip("/") + "/.well-known/openid-configuration"
                found = self._json("GET", where)
                if found.get("issuer") != self.config.issuer:
                    raise UnreachableError(f"{where} reports a different issuer: {str(found.get('issuer'))[:100]!r}")
                self._found = (time.monotonic(), found)
            return self._found[1]

    def scopes(self) -> list[str]:
        """Return the scopes to request. The default ``groups`` scope is included only if the provider supports it."""
        if self.config.scopes != SCOPES:
            return list(self.config.scopes)
        has_groups = "groups" in (self.addresses().get("scopes_supported") or ()) and not self._refuses_groups
        return [scope for scope in SCOPES if scope != "groups" or has_groups]

    def refused_scopes(self) -> bool:
        """Record that the provider rejected the scopes, and return whether a retry without ``groups`` is possible."""
        can_ask_for_less = "groups" in self.scopes() and self.config.scopes == SCOPES
        self._refuses_groups = True
        return can_ask_for_less

    def address(self, state: str, nonce: str, verifier: str, back: str) -> str:
        """Return the authorisation URL to redirect the browser to."""
        challenge = base64.urlsafe_b64encode(hashlib.sha256(verifier.encode()).digest()).rstrip(b"=").decode()
        query = {
            "response_type": "code",
            "client_id": self.config.client_id,
            "redirect_uri": back,
            "scope": " ".join(self.scopes()),
            "state": state,
            "nonce": nonce,
            "code_challenge": challenge,
            "code_challenge_method": "S256",
        }
        endpoint = str(self.addresses()["authorization_endpoint"])
        return f"{endpoint}{'&' if '?' in endpoint else '?'}{urllib.parse.urlencode(query)}"

    def claims(self, code: str, pending: Pending, back: str) -> dict[str, Any]:
        """Exchange the code and return the user's verified claims.

        Raises:
            SignInError: If the code or the ID token is invalid.
            UnreachableError: If the provider is unreachable.
        """
        form = {
            "grant_type": "authorization_code",
            "code": code,
            "redirect_uri": back,
            "code_verifier": pending.verifier,
            "client_id": self.config.client_id,
        }
        auth = httpx.BasicAuth(*map(urllib.parse.quote_plus, (self.config.client_id, self._secret)))
        answer = self._json(
            "POST", str(self.addresses()["token_endpoint"]), data=form, auth=auth if self._secret else None
        )
        claims = self._verify_id_token(str(answer.get("id_token", "")), pending.nonce)
        required_claims = (self.config.groups_claim, self.config.name_claim)
        userinfo = self.addresses().get("userinfo_endpoint")
        if userinfo and any(name not in claims for name in required_claims) and answer.get("access_token"):
            bearer = {"Authorization": f"Bearer {answer['access_token']}"}
            try:
                more = self._json("GET", str(userinfo), headers=bearer)
            except (SignInError, UnreachableError) as err:  # the ID token already identifies the user
                log.warning("the userinfo request to %s failed: %s", self.config.issuer, err.message)
                more = {}
            if more.get("sub") == claims["sub"]:  # otherwise the response must be ignored (OpenID Connect Core, 5.3.2)
                claims = {**more, **claims}
        return claims

    def close(self) -> None:
        """Close connections."""
        self._client.close()

    def _verify_id_token(self, token: str, nonce: str) -> dict[str, Any]:
        rules = jwt.JWTClaimsRegistry(
            leeway=LEEWAY_S,
            iss={"essential": True, "value": self.config.issuer},
            aud={"essential": True, "value": self.config.client_id},
            exp={"essential": True},
            iat={"essential": True},
            sub={"essential": True},
            nonce={"essential": True, "value": nonce},
        )
        try:
            claims = dict(self._decode(token))
            rules.validate(claims)
        except (JoseError, ValueError) as err:
            log.warning("invalid ID token from %s: %s", self.config.issuer, err)
            raise SignInError(f"the identity provider's token is invalid: {err}"[:200], hint="sign in again") from err
        audience = claims["aud"]
        if isinstance(audience, list) and len(audience) > 1 and claims.get("azp") != self.config.client_id:
            raise SignInError("the identity provider's token was issued for another client", hint="sign in again")
        return claims

    def _decode(self, token: str) -> Mapping[str, Any]:
        try:
            return jwt.decode(token, self._key_set(fresh=False), algorithms=ALGORITHMS).claims
        except (JoseError, ValueError):  # the provider may have rotated its keys
            return jwt.decode(token, self._key_set(fresh=True), algorithms=ALGORITHMS).claims

    def _key_set(self, *, fresh: bool) -> KeySet:
        where = str(self.addresses()["jwks_uri"])
        with self._lock:
            age = time.monotonic() - self._keys[0] if self._keys else CACHE_TTL_S
            if self._keys is None or age >= CACHE_TTL_S or (fresh and age > MIN_KEY_REFRESH_S):
                self._keys = (time.monotonic(), key_set(self._json("GET", where).get("keys")))
            return self._keys[1]

    def _json(self, method: str, url: str, **options: Any) -> dict[str, Any]:
        host = urllib.parse.urlsplit(url).netloc
        try:
            answer = self._client.request(method, url, headers=options.pop("headers", None), **options)
            found = answer.json()
        except (httpx.HTTPError, ValueError) as err:
            message = f"the identity provider {host} cannot be reached: {type(err).__name__}"
            raise UnreachableError(message, hint="sign in with an access token instead") from err
        if not isinstance(found, dict) or answer.status_code >= 500:
            raise UnreachableError(f"the identity provider {host} returned status {answer.status_code}")
        if answer.status_code >= 400:
            message = str(found.get("error_description") or found.get("error") or answer.status_code)[:200]
            raise SignInError(f"the identity provider refused: {message}", hint="sign in again")
        return found


def key_set(found: Any) -> KeySet:
    """Import a provider's keys, skipping unsupported types such as the brainpool curves of telematics networks.

    Raises:
        SignInError: If no key is supported.
    """
    keys = []
    for entry in found if isinstance(found, list) else ():
        try:
            keys.append(JWKRegistry.import_key(entry))
        except (JoseError, ValueError, KeyError, TypeError) as err:
            kind = {name: entry.get(name) for name in ("kty", "crv", "kid")} if isinstance(entry, dict) else entry
            log.info("skipping an unsupported key of the identity provider: %s: %r", str(kind)[:200], err)
    if not keys:
        raise SignInError("the identity provider has no supported signing key", hint="ask an admin to check the log")
    return KeySet(keys)


def role_of(config: OidcConfig, groups: Sequence[str]) -> str:
    """Return the highest role that the groups map to, else the default role, which may be empty."""
    known = _without_leading_slash(config.roles)
    roles = [known[group] for group in groups if group in known] or [config.default_role]
    return max(roles, key=lambda role: ROLES.index(role) if role else -1)


def projects_of(config: OidcConfig, groups: Sequence[str]) -> list[str]:
    """Return the union of the groups' projects; all projects if no mapping is configured."""
    if not config.projects:
        return ["*"]
    known = _without_leading_slash(config.projects)
    return sorted({name for group in groups for name in known.get(group, ())})


def _without_leading_slash(table: Mapping[str, T]) -> dict[str, T]:
    """Strip the leading slash from group names, which Keycloak writes as ``/fl-admins``."""
    return {group.removeprefix("/"): value for group, value in table.items()}


def install(app: FastAPI, config: OidcConfig) -> None:
    """Add the two routes to an application.

    Raises:
        ConfigError: If the secret's file cannot be used.
    """
    provider = Provider(config)

    def start(request: Request, to: Annotated[str, Query(max_length=500)] = "/") -> Response:
        context = context_of(request)
        state, nonce, verifier = (secrets.token_urlsafe(32) for _ in range(3))
        target = provider.address(state, nonce, verifier, _redirect_uri(request, context))
        response = RedirectResponse(target, 303)
        response.set_cookie(
            _cookie(context),
            str(Pending(state, nonce, verifier, local_path(to), time.time() + SIGN_IN_TIMEOUT_S)),
            max_age=int(SIGN_IN_TIMEOUT_S),
            path="/",
            secure=context.is_secure,
            httponly=True,
            samesite="lax",  # the cookie must be sent on the redirect from the provider
        )
        return response

    def callback(
        request: Request,
        state: Annotated[str, Query(max_length=200)] = "",
        code: Annotated[str, Query(max_length=4096)] = "",
        error: Annotated[str, Query(max_length=200)] = "",
        error_description: Annotated[str, Query(max_length=2000)] = "",
    ) -> Response:
        context, address = context_of(request), address_of(request)
        context.sign_ins.check(address, what=f"sign-ins from {address}")
        pending = Pending.of(request.cookies.get(_cookie(context), ""))
        is_ours = pending is not None and hmac.compare_digest(pending.state.encode(), state.encode())
        if pending is None or not is_ours or pending.until_s < time.time():
            raise SignInError("this sign-in was not started in this browser, or has expired", hint="sign in again")
        if error == "invalid_scope" and provider.refused_scopes():
            return RedirectResponse(f"{START}?{urllib.parse.urlencode({'to': local_path(pending.to)})}", 303)
        if error == "invalid_scope":
            message = f"the identity provider refuses the scopes {' '.join(provider.scopes())}: {error_description}"
            raise SignInError(message[:300], hint="ask an admin to set [oidc] scopes")
        if error or not code:
            message = f"the identity provider refused: {error or 'no code'} {error_description}".rstrip()
            raise SignInError(message[:300], hint="sign in again")
        with context.store.read() as transaction:
            if backup_log.awaits_confirmation(transaction):  # the backup lacks the users that were disabled after it
                raise SignInError(backup_log.UNCONFIRMED)
        claims = provider.claims(code, pending, _redirect_uri(request, context))
        groups = groups_of(config, claims)
        role = role_of(config, groups)
        name = next((str(claims[key]) for key in (config.name_claim, "email", "sub") if claims.get(key)), "user")
        if not role:
            shown = ", ".join(groups[:10]) or "none"
            cause = ": too many for the token, configure the provider to send only this application's groups"
            message = f"{name} has no role here; groups: {shown}{cause if has_groups_overage(config, claims) else ''}"
            raise SignInError(message[:300], hint="ask an admin to set [oidc] roles")
        projects = projects_of(config, groups) if role != "admin" else ["*"]
        if not projects:
            raise SignInError(f"{name} has no project here"[:300], hint="ask an admin to set [oidc] projects")
        actor = Actor(who=name, via="web", address=address)
        person = context.actions.users.sign_in_from_provider(
            actor, f"{config.issuer} {claims['sub']}"[:255], name, role, projects
        )
        actor = Actor(who=person.name, via="web", address=address)
        session = context.actions.users.open_session(actor, person, hours=context.access.session_hours)
        response = RedirectResponse(local_path(pending.to), 303)
        response.delete_cookie(_cookie(context), path="/", secure=context.is_secure, httponly=True, samesite="lax")
        set_cookie(context, response, session)
        return response

    app.add_api_route(START, start, include_in_schema=False)
    app.add_api_route(CALLBACK, callback, include_in_schema=False)
    app.state.oidc_title = config.title


def groups_of(config: OidcConfig, claims: Mapping[str, Any]) -> list[str]:
    """Return the groups in the claims, plus the e-mail address if the provider has verified it.

    Keycloak writes a group with its path, ``/fl-admins``: the leading slash is removed.
    """
    found = claims.get(config.groups_claim) or []
    groups = [str(group).removeprefix("/") for group in (found if isinstance(found, list) else [found])]
    return groups + ([str(claims["email"])] if claims.get("email") and claims.get("email_verified") is True else [])


def has_groups_overage(config: OidcConfig, claims: Mapping[str, Any]) -> bool:
    """Return whether the provider omitted the list of groups, as Entra ID does for more than 200."""
    distributed_claims = claims.get("_claim_names")
    return claims.get("hasgroups") is True or (
        isinstance(distributed_claims, dict) and config.groups_claim in distributed_claims
    )


def local_path(to: str) -> str:
    """Return a safe redirect target: ``to`` if it is a local path, otherwise ``/``."""
    parts = urllib.parse.urlsplit(to)
    if parts.scheme or parts.netloc or not to.startswith("/") or to.startswith(("//", "/\\")) or "\\" in to:
        return "/"
    return to


def _redirect_uri(request: Request, context: Context) -> str:
    return (context.public_url or str(request.base_url).rstrip("/")) + CALLBACK


def _cookie(context: Context) -> str:
    return "__Host-fedfleet-oidc" if context.is_secure else "fedfleet-oidc"
