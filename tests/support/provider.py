"""A small OpenID Connect provider on loopback that validates the code flow and can issue invalid tokens.

It is written from the standards (OpenID Connect Core 1.0, RFC 6749, RFC 7636), independently of ``server.api.oidc``.
"""

import base64
import contextlib
import functools
import hashlib
import hmac
import json
import secrets
import threading
import time
import urllib.parse
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from joserfc import jwt
from joserfc.jwk import ECKey, RSAKey

CLIENT, SECRET = "fedfleet", "a secret: with odd/characters"


@functools.cache
def first_key():
    """Return a cached RSA key, because generating one takes longer than most tests."""
    return RSAKey.generate_key(2048, {"kid": "first", "use": "sig", "alg": "RS256"})


class Provider:
    """``claims`` describes the user, ``lies`` overrides ID token claims, and ``signs_with`` is the signing key."""

    def __init__(self):
        self.claims = {"sub": "u-1", "preferred_username": "ada", "groups": ["fl-operators"]}
        self.key = first_key()
        self.signs_with, self.algorithm = self.key, "RS256"
        self.lies, self.userinfo, self.codes = {}, {}, {}
        self.issuer, self.more_keys = "", []

    def rotate(self):
        """Switch to a new key of another type."""
        self.key = ECKey.generate_key("P-256", {"kid": "second", "use": "sig", "alg": "ES256"})
        self.signs_with, self.algorithm = self.key, "ES256"

    def forge_with_public_key(self):
        """Simulate an algorithm confusion attack: sign with the public key as an HMAC secret."""
        self.algorithm = "HS256"

    def authorise(self, query):
        """Approve an authorisation request and return the redirect URL."""
        assert query["response_type"] == "code"
        assert query["client_id"] == CLIENT
        assert query["code_challenge_method"] == "S256"
        assert "openid" in query["scope"].split()
        code = secrets.token_urlsafe(16)
        self.codes[code] = query
        back = urllib.parse.urlencode({"code": code, "state": query["state"]})
        return f"{query['redirect_uri']}?{back}"

    def exchange(self, form, authorization):
        """Exchange a code for tokens. A code works once, and only with its verifier and redirect URI."""
        expected = f"{urllib.parse.quote_plus(CLIENT)}:{urllib.parse.quote_plus(SECRET)}"
        if authorization != "Basic " + base64.b64encode(expected.encode()).decode():
            return 401, {"error": "invalid_client"}
        asked = self.codes.pop(form.get("code", ""), None)
        challenge = base64.urlsafe_b64encode(hashlib.sha256(form.get("code_verifier", "").encode()).digest())
        if (
            asked is None
            or asked["code_challenge"] != challenge.rstrip(b"=").decode()
            or asked["redirect_uri"] != form.get("redirect_uri")
            or form.get("grant_type") != "authorization_code"
        ):
            return 400, {"error": "invalid_grant", "error_description": "this code is not good"}
        now = int(time.time())
        claims = {"iss": self.issuer, "aud": CLIENT, "exp": now + 300, "iat": now, "nonce": asked["nonce"]}
        claims = {**claims, **self.claims, **self.lies}
        header = {"alg": self.algorithm, "kid": self.key.kid}
        claims = {name: value for name, value in claims.items() if value is not None}
        if self.algorithm == "HS256":
            token = _by_hand(header, claims, self.key.as_pem(private=False))
        else:
            token = jwt.encode(header, claims, self.signs_with, [self.algorithm])
        return 200, {"access_token": "for userinfo", "token_type": "Bearer", "id_token": token}


def _by_hand(header, claims, secret):
    """A token signed with a secret; the library refuses to do it with a public key."""
    parts = [base64.urlsafe_b64encode(json.dumps(part).encode()).rstrip(b"=") for part in (header, claims)]
    signature = hmac.digest(secret, b".".join(parts), "sha256")
    return b".".join([*parts, base64.urlsafe_b64encode(signature).rstrip(b"=")]).decode()


@contextlib.contextmanager
def serving():
    """Yield a running provider."""
    provider = Provider()

    class Handler(BaseHTTPRequestHandler):
        def log_message(self, *_):
            pass

        def answer(self, status, body):
            data = json.dumps(body).encode()
            self.send_response(status)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(data)))
            self.end_headers()
            self.wfile.write(data)

        def do_GET(self):
            parts = urllib.parse.urlsplit(self.path)
            match parts.path:
                case "/.well-known/openid-configuration":
                    base = provider.issuer
                    places = {"authorization": "authorize", "token": "token", "userinfo": "userinfo"}
                    found = {f"{name}_endpoint": f"{base}/{path}" for name, path in places.items()}
                    self.answer(200, {"issuer": base, "jwks_uri": f"{base}/keys", **found})
                case "/keys":
                    self.answer(200, {"keys": [*provider.more_keys, provider.key.as_dict(private=False)]})
                case "/userinfo":
                    good = self.headers.get("Authorization") == "Bearer for userinfo"
                    self.answer(200 if good else 401, provider.userinfo if good else {"error": "invalid_token"})
                case _:
                    self.answer(404, {"error": "not_found"})

        def do_POST(self):
            length = int(self.headers["Content-Length"])
            form = dict(urllib.parse.parse_qsl(self.rfile.read(length).decode()))
            self.answer(*provider.exchange(form, self.headers.get("Authorization")))

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    provider.issuer = f"http://127.0.0.1:{server.server_port}"
    thread = threading.Thread(target=lambda: server.serve_forever(poll_interval=0.02), daemon=True)
    thread.start()
    try:
        yield provider
    finally:
        server.shutdown()
        server.server_close()
        thread.join(5)
