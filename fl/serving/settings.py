"""The model server's settings. Each field is the command-line option of the same name."""

from __future__ import annotations

import dataclasses
from pathlib import Path
from typing import Annotated

from fl.config import names
from fl.config.bounds import NonNegative, Positive, PositiveInt, Range, check_bounds
from fl.errors import ConfigError


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """What one server serves, where, and within which limits."""

    file: Path | None = None
    """An exported model, served as version 1."""
    name: str | None = None
    """The model's name in requests; by default the file's name without its suffix."""
    models: Path | None = None
    """A site's model directory, instead of a file."""
    host: str = "127.0.0.1"
    """The address to listen on."""
    port: Annotated[int, Range(at_least=0, at_most=65535)] = 8080
    """The port of the inference API; 0 selects a free one."""
    status_host: str | None = None
    """The address of the status port; by default ``host``."""
    status_port: Annotated[int | None, Range(at_least=0, at_most=65535)] = None
    """A second port, without TLS, for health probes, metrics and the status document."""
    token_file: Path | None = None
    """A file with the bearer token that clients must send, or with one ``NAME: TOKEN`` per line."""
    status_token_file: Path | None = None
    """A file with the bearer token for the status document."""
    tls_cert: Path | None = None
    """The certificate chain, in PEM format."""
    tls_key: Path | None = None
    """Its private key, in PEM format."""
    behind_tls_proxy: bool = False
    """Listen on a network address without TLS, because a proxy provides it."""
    access_log: Path | None = None
    """A file that receives one JSON line per request, without its inputs; ``-`` for stdout."""
    allow_unauthenticated: bool = False
    """Listen on a network address without a token."""
    threads: Annotated[int, Range(at_least=1, at_most=1024)] = 1
    """Threads per inference."""
    idle_unload_s: NonNegative = 900.0
    """Unload a model of the directory after this time without requests; 0 means never."""
    max_body_mib: Annotated[float, Range(above=0, at_most=2048)] = 16.0
    """The largest request body."""
    max_rows: PositiveInt = 10_000
    """The most rows in one request."""
    max_queue: PositiveInt = 64
    """The most requests that wait for or undergo inference."""
    max_connections: PositiveInt = 256
    """The most open connections per port."""
    read_timeout_s: Positive = 30.0
    """The time in which a client must send a request or read a response."""
    drain_s: NonNegative = 0.0
    """How long to keep serving after SIGTERM, while load balancers remove the server."""

    def __post_init__(self) -> None:
        if (self.file is None) == (self.models is None):
            raise ConfigError("give either a model file or --models DIR")
        if self.name is not None:
            if self.file is None:
                raise ConfigError("--name applies to a model file, not to --models")
            names.MODEL.check(self.name, key="--name")
        if (self.tls_cert is None) != (self.tls_key is None):
            raise ConfigError("--tls-cert and --tls-key must be given together")
        check_bounds(self, "--", separator="-")

    @property
    def max_body_bytes(self) -> int:
        """The largest request body."""
        return int(self.max_body_mib * 1024**2)

    @property
    def file_model_name(self) -> str:
        """The name of ``file`` in requests; ``model`` if the file's own name is not a valid one."""
        stem = self.file.stem if self.file else ""
        return self.name or (stem if names.MODEL.pattern.fullmatch(stem) else "model")
