"""The model server's bearer tokens and TLS certificate, which it reads again when their files change."""

from __future__ import annotations

import datetime
import hmac
import importlib
import logging
import re
import ssl
from collections.abc import Callable, Mapping
from pathlib import Path

from fl.errors import ConfigError
from fl.serving.protocol import RequestError

log = logging.getLogger(__name__)

MODEL_SERVER = "the model server"
UNNAMED = "default"
EXPIRY_WARNING = datetime.timedelta(days=30)
_NAMED_TOKEN = re.compile(r"([A-Za-z0-9][A-Za-z0-9_.-]{0,62}):(?:\s+(.*))?")

Tokens = Mapping[bytes, str]
"""The name of each token."""


class WatchedFiles:
    """Applies files now, and again after each change.

    Contents are compared, because Kubernetes updates a mounted Secret by replacing a symbolic link. A change is applied
    once two polls have found the same contents, so that a half-written file, or a certificate whose key follows a
    moment later, is not.

    Args:
        what: The files' purpose, for messages.
        paths: The files.
        apply: Reads and applies them, or raises ``ConfigError`` without any effect.
        holder: The process that uses them, for messages.

    Attributes:
        problem: Why the current contents are not in use; empty if they are.
    """

    def __init__(self, what: str, *paths: Path, apply: Callable[[], None], holder: str = MODEL_SERVER) -> None:
        self._holder = holder
        self.what, self._paths, self._apply, self.problem = what, paths, apply, ""
        self._tried = self._polled = self._contents()
        apply()

    def poll(self) -> None:
        """Apply a change. If it is invalid, the previous contents stay in use."""
        before, self._polled = self._polled, self._contents()
        if self._polled != before or self._polled == self._tried:
            return
        self._tried = self._polled
        try:
            self._apply()
        except ConfigError as err:
            self.problem = f"{self._holder} keeps its previous {self.what}: {err.message_with_hint}"
            log.error("%s", self.problem)
        else:
            self.problem = ""
            log.info("reloaded the %s", self.what)

    def _contents(self) -> list[bytes] | None:
        try:
            return [path.read_bytes() for path in self._paths]
        except OSError:
            return None


def read_tokens(path: Path, *, may_be_empty: bool = False) -> Tokens:
    """Read one ``NAME: TOKEN`` per line. The first token needs no name.

    Unlike ``read_secret`` this accepts a file that others can read, as in a Kubernetes Secret.

    Raises:
        ConfigError: If the file is unreadable or invalid. The message quotes none of it.
    """
    try:
        mode, text = path.stat().st_mode, path.read_text(encoding="utf-8-sig", errors="replace")
    except OSError as err:
        raise ConfigError(f"cannot read the token in {path}: {err.strerror}") from None
    tokens: dict[bytes, str] = {}
    is_one_line = "\n" not in text.strip()  # such a line may be a bare token, whatever characters it has
    for number, line in enumerate(map(str.strip, text.split("\n")), 1):
        if not line or (line.startswith("#") and not (is_one_line and re.fullmatch(r"#\S+", line))):
            continue
        named = _NAMED_TOKEN.fullmatch(line)
        name, token = named.groups("") if named else (UNNAMED, line)
        if not (token and token.isascii() and token.isprintable()) or (tokens and not named):
            raise ConfigError(f"line {number} of {path} is not a named ASCII token", hint="write NAME: TOKEN")
        if named and " " in token and not is_one_line:
            raise ConfigError(f"the token in line {number} of {path} has a space", hint="give a comment its own line")
        if not (named or is_one_line) and ":" in token:
            log.warning("line %d of %s is a token without a name; to name it, write NAME: TOKEN", number, path)
        if tokens.setdefault(token.encode(), name) != name:
            raise ConfigError(f"line {number} of {path} repeats a token", hint="give each name its own")
    if not tokens and may_be_empty:
        log.warning("%s has no token, so every client is refused", path)
        return tokens
    if not tokens:
        raise ConfigError(f"{path} must contain one line per token", hint=f"openssl rand -hex 32 > {path}")
    if is_one_line:
        tokens[text.strip().encode()] = name
    if mode & 0o004:
        log.warning("every user can read the token in %s; restrict it with chmod 600", path)
    return tokens


def authorise(headers: Mapping[bytes, bytes], tokens: Tokens | None) -> str:
    """Return the name of a request's token; empty if ``tokens`` is ``None``, so that the server needs none.

    Raises:
        RequestError: 401 if it has none of them.
    """
    if tokens is None:
        return ""
    scheme, _, given = headers.get(b"authorization", b"").partition(b" ")
    matches = [name for token, name in tokens.items() if hmac.compare_digest(given.strip(), token)]
    if not (matches and scheme.lower() == b"bearer"):
        raise RequestError("missing or wrong token; send the header Authorization: Bearer TOKEN", 401)
    return matches[0]


class Certificate:
    """A TLS certificate that can be replaced. Open connections keep the one that they started with.

    Attributes:
        context: The context to listen with.
        files: The certificate's files.
    """

    def __init__(self, certificate: Path, key: Path, *, holder: str = MODEL_SERVER) -> None:
        def load() -> None:
            # A new context, because a failed load would leave the old one with a certificate but without its key.
            self._current = _tls_context(certificate, key)
            self._validity = _validity(certificate)

        self._path = certificate
        self._holder = holder
        self._logged_on: datetime.date | None = None
        self.files = WatchedFiles("certificate", certificate, key, apply=load, holder=holder)
        self.context = self._current
        self.context.sni_callback = self._select  # also called if the client sends no server name

    def expiry_warning(self) -> str:
        """Return a warning if the certificate in use expires soon, and an automatic renewal would be overdue."""
        if self._validity is None:
            return ""
        begins, ends = self._validity
        now = datetime.datetime.now(datetime.UTC)
        if ends - now > min(EXPIRY_WARNING, (ends - begins) / 4):
            return ""
        verb = "expires" if ends > now else "expired"
        return f"{self._holder}'s certificate {verb} on {ends:%Y-%m-%d}; replace {self._path} and its key"

    def log_expiry(self) -> None:
        """Log that warning, at most once a day."""
        today = datetime.date.today()
        if self._logged_on != today and (warning := self.expiry_warning()):
            self._logged_on = today
            log.warning("%s", warning)

    def _select(self, connection: ssl.SSLObject | ssl.SSLSocket, _name: str | None, _context: object) -> None:
        connection.context = self._current


def _validity(path: Path) -> tuple[datetime.datetime, datetime.datetime] | None:
    # The serving image lacks cryptography, and ssl has no public function that decodes a certificate's file.
    try:
        leaf = importlib.import_module("_ssl")._test_decode_cert(str(path))
        begins_s = ssl.cert_time_to_seconds(leaf["notBefore"])
        ends_s = ssl.cert_time_to_seconds(leaf["notAfter"])
    except (OSError, ValueError, AttributeError) as err:
        log.warning("cannot read when %s expires: %s", path, err)
        return None
    begins = datetime.datetime.fromtimestamp(begins_s, datetime.UTC)
    return begins, datetime.datetime.fromtimestamp(ends_s, datetime.UTC)


def _tls_context(certificate: Path, key: Path) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    try:
        context.load_cert_chain(certificate, key, password=lambda: b"")
    except OSError as err:
        cause = "they are not a matching certificate and key" if isinstance(err, ssl.SSLError) else err.strerror
        raise ConfigError(
            f"cannot use {certificate} and {key} for TLS: {cause}", hint="give PEM files, with an unencrypted key"
        ) from None
    return context
