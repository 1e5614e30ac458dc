"""Report a rollout's progress to the control plane, whose audit log records who rolled out what, and the outcome."""

from __future__ import annotations

import ssl
from collections.abc import Callable
from typing import Literal

import httpx

from edge.fleet import remembered
from edge.fleet.config import CentreSection
from edge.fleet.rollout.state import RolloutState
from fl import __version__
from fl.config import remembered_login
from fl.errors import ConfigError
from fl.protocol.api_handshake import Handshake
from fl.system.files import read_secret
from fl.system.files.file_errors import reading
from fl.system.network import proxies

RolloutEvent = Literal["begin", "resume", "wave", "end", "rollback"]
MAX_REASON_CHARS = 500


class AuditReporter:
    """Client for the control plane named in the fleet file's ``centre`` section.

    Reporting is best effort: the first failure is printed, and the rollout continues.

    Args:
        config: Provides ``room``, ``token_file`` and ``ca_file``. Without ``room``, only a remembered centre gets
            reports.
        say: Called with the message for the first failure.
        transport: For tests.

    Raises:
        ConfigError: If the token or the certificate authority cannot be read.
    """

    def __init__(
        self,
        config: CentreSection | None,
        say: Callable[[str], object],
        *,
        transport: httpx.BaseTransport | None = None,
    ) -> None:
        self._say, self._has_warned = say, False
        self._http: httpx.Client | None = None
        if config is not None and config.control_plane is None and remembered.is_used(config):
            self._http = _client_for(remembered_login.load(), config.timeout_s)
        if config is None or config.control_plane is None or config.token_file is None:
            return
        context = None
        if config.ca_file is not None:
            with reading(f"centre.ca_file {config.ca_file}"):
                context = ssl.create_default_context(cafile=str(config.ca_file))
        self._http = httpx.Client(
            base_url=f"{config.control_plane.rstrip('/')}/api/v1/",
            headers={"Authorization": f"Bearer {read_secret(config.token_file)}", "User-Agent": f"fl/{__version__}"},
            auth=Handshake(config.control_plane),
            timeout=config.timeout_s,
            transport=transport or proxies.Transport(context),
        )

    def report(self, state: RolloutState, what: RolloutEvent, *, wave: str = "") -> None:
        """Record the rollout's current status in the audit log."""
        if self._http is None:
            return
        payload = {
            "rollout": state.id,
            "what": what,
            "version": state.version,
            "status": state.status,
            "wave": wave,
            "reason": state.reason[:MAX_REASON_CHARS],
            "sites": state.counts(),
        }
        try:
            answer = self._http.post(f"fleets/{state.fleet}/rollouts", json=payload)
        except httpx.HTTPError as err:
            self._warn_once(str(err) or type(err).__name__)
            return
        except ConfigError as err:
            self._warn_once(err.message_with_hint)
            return
        if answer.is_error:
            self._warn_once(_error_detail(answer))

    def close(self) -> None:
        """Close the connection."""
        if self._http is not None:
            self._http.close()

    def _warn_once(self, reason: str) -> None:
        if not self._has_warned:
            self._say(f"could not record this rollout in the control plane's audit log: {reason}")
        self._has_warned = True


def _client_for(login: remembered_login.Login, timeout_s: float) -> httpx.Client:
    def name_certificate(request: httpx.Request) -> None:
        request.extensions["sni_hostname"] = login.tls_name or request.url.host

    with reading(remembered_login.path()):
        context = ssl.create_default_context(cadata=login.ca or None)
    return httpx.Client(
        base_url=f"{login.url.rstrip('/')}/api/v1/",
        transport=proxies.Transport(context, login.proxy),
        headers={"Authorization": f"Bearer {login.token}", "User-Agent": f"fl/{__version__}"},
        auth=Handshake(login.url),
        timeout=timeout_s,
        event_hooks={"request": [name_certificate]},
    )


def _error_detail(answer: httpx.Response) -> str:
    try:
        return str(answer.json()["detail"])
    except (ValueError, KeyError, TypeError):
        return f"HTTP status {answer.status_code}"
