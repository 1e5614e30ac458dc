"""The document that a release's signature covers."""

from __future__ import annotations

import dataclasses

FORMAT = 1
DEFAULT_PROJECT = "default"
MAX_MODEL_BYTES = 2 * 1024**3
"""The limit of a single ONNX file."""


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
