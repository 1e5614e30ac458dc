"""The document that a release's signature covers."""

from __future__ import annotations

import dataclasses
import re
from typing import Annotated

from fl.config import names
from fl.config.bounds import Positive, Range, Share, check_bounds
from fl.errors import ConfigError

FORMAT = 1
SCHEMA_FORMAT = 2
"""Adds ``has_new_schema``. Only such a release has it, so that the signed bytes of all others stay the same."""
DEFAULT_PROJECT = "default"
MAX_MODEL_BYTES = 2 * 1024**3
"""The limit of a single ONNX file."""
MAX_NUMBER = 2**31 - 1
MAX_WINDOW = 100_000
MAX_SHADOW_S = 365 * 86_400
HEX_256 = re.compile(r"[0-9a-f]{64}")
"""The form of a digest and of a public key."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """When a site rolls a release back by itself."""

    window: Annotated[int, Range(at_least=1, at_most=MAX_WINDOW)] = 200
    """Number of recent requests that the limits apply to."""
    max_error_rate: Share = 0.01
    """Share of requests with a server error or a non-finite output."""
    max_p95_ms: Positive | None = None
    """The 95th percentile of the latency."""
    max_disagreement: Share | None = None
    """Share of rows for which the release, in shadow mode, predicts otherwise than the active version."""

    def __post_init__(self) -> None:
        check_bounds(self, "limits.")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Release:
    """One version of a served model.

    Attributes:
        format: The document's version.
        project: The project of the alias.
        alias: The alias, which is also the model's name in requests.
        number: The version. It increases with each release of the alias.
        digest: The SHA-256 of the ONNX file.
        size_bytes: Its size.
        shadow_s: How long each site scores copies of its requests with this version before it switches.
        limits: The rollback thresholds.
        has_new_schema: ``True`` if the operator declares that its inputs or outputs may differ from those of the
            version that it replaces. A site where they do waits for its owner's acceptance. Needs format 2.
    """

    format: int = FORMAT
    project: str = DEFAULT_PROJECT
    alias: str
    number: Annotated[int, Range(at_least=1, at_most=MAX_NUMBER)]
    digest: str
    size_bytes: Annotated[int, Range(at_least=1, at_most=MAX_MODEL_BYTES)]
    shadow_s: Annotated[float, Range(at_least=0, at_most=MAX_SHADOW_S)] = 0.0
    limits: Limits = dataclasses.field(default_factory=Limits)
    has_new_schema: bool | None = None

    def __post_init__(self) -> None:
        names.PROJECT.check(self.project, key="project")
        names.MODEL.check(self.alias, key="alias")
        check_bounds(self)
        if self.has_new_schema is not None and self.format < SCHEMA_FORMAT:
            raise ConfigError(f"has_new_schema needs format = {SCHEMA_FORMAT}")
        if not HEX_256.fullmatch(self.digest):
            raise ConfigError(f"digest is {self.digest[:80]!r}, must be a SHA-256 in lower-case hexadecimal")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class SignedRelease:
    """A release as the centre stores and forwards it.

    Attributes:
        document: The release as JSON; exactly these bytes are signed.
        key: The signer's Ed25519 public key, in hexadecimal.
        signature: The signature, in hexadecimal.
    """

    document: str
    key: str
    signature: str


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Assignment:
    """What the centre asks one site to serve under one alias.

    Attributes:
        release: The version to install or keep; ``None`` if every version was withdrawn.
        project: The alias's project.
        alias: The alias.
        withdrawn: Versions that an operator rolled back. A site that runs one returns to the version it retained.
    """

    release: SignedRelease | None
    project: str
    alias: str
    withdrawn: tuple[int, ...] = ()
