"""The document that a release's signature covers."""

from __future__ import annotations

import dataclasses
import re

from fl.config import check_range, names
from fl.errors import ConfigError

FORMAT = 1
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

    window: int = 200
    """Number of recent requests that the limits apply to."""
    max_error_rate: float = 0.01
    """Share of requests with a server error or a non-finite output."""
    max_p95_ms: float | None = None
    """The 95th percentile of the latency."""
    max_disagreement: float | None = None
    """Share of rows for which the release, in shadow mode, predicts otherwise than the active version."""

    def __post_init__(self) -> None:
        check_range("limits.window", self.window, at_least=1, at_most=MAX_WINDOW)
        check_range("limits.max_error_rate", self.max_error_rate, at_least=0, at_most=1)
        check_range("limits.max_p95_ms", self.max_p95_ms, above=0)
        check_range("limits.max_disagreement", self.max_disagreement, at_least=0, at_most=1)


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
    """

    format: int = FORMAT
    project: str = DEFAULT_PROJECT
    alias: str
    number: int
    digest: str
    size_bytes: int
    shadow_s: float = 0.0
    limits: Limits = dataclasses.field(default_factory=Limits)

    def __post_init__(self) -> None:
        names.PROJECT.check(self.project, key="project")
        names.MODEL.check(self.alias, key="alias")
        check_range("number", self.number, at_least=1, at_most=MAX_NUMBER)
        if not HEX_256.fullmatch(self.digest):
            raise ConfigError(f"digest is {self.digest[:80]!r}, must be a SHA-256 in lower-case hexadecimal")
        check_range("size_bytes", self.size_bytes, at_least=1, at_most=MAX_MODEL_BYTES)
        check_range("shadow_s", self.shadow_s, at_least=0, at_most=MAX_SHADOW_S)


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
