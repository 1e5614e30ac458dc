"""The security middleware, with the size limits of the centre's uploads."""

from __future__ import annotations

import re

from starlette.types import Scope

from fl.serving.release import MAX_MODEL_BYTES
from fl.web import security
from fl.web.security import MAX_BODY_BYTES as MAX_BODY_BYTES
from fl.web.security import MIB as MIB

UPLOAD_BODY_BYTES = {"/api/v1/apps": 16 * MIB, "/v1/control/start-run": 11 * MIB}
"""Limits of the routes that accept a Flower app bundle of up to 10 MiB, as Base64 and as binary data."""
_PROJECT_BODY_BYTES = {"/api/v1/runs": 16 * MIB, "/api/v1/pipelines": 16 * MIB, "/api/v1/models": 16 * MIB}
"""Limits with ``?large=true``, for a task's project of up to 8 MiB as Base64."""
ARTIFACT_PATH = re.compile(r"/api/v1/releases/[^/]+/artifacts/[0-9a-f]{64}")
"""The route that streams an ONNX file to disk, and reads nothing before it has authorised the user."""


class Security(security.Security):
    """ASGI middleware for security headers and the request size limit.

    Args:
        app: The wrapped application.
        is_secure: Whether it is served over HTTPS.
    """

    def _limit_bytes(self, scope: Scope) -> int:
        limit_bytes = UPLOAD_BODY_BYTES.get(scope["path"], MAX_BODY_BYTES)
        if b"large=true" in scope.get("query_string", b"").split(b"&"):
            limit_bytes = _PROJECT_BODY_BYTES.get(scope["path"], limit_bytes)
        if scope["method"] == "PUT" and ARTIFACT_PATH.fullmatch(scope["path"]):
            limit_bytes = MAX_MODEL_BYTES
        return limit_bytes
