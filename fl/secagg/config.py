"""The configuration that the server proposes for one attempt at a round, to which all keys of the session are bound.

It is sent as canonical JSON, and the received bytes are hashed into every signature and derived key. Sites that
received different configurations therefore cannot unmask anything together.
"""

from __future__ import annotations

import dataclasses
import functools
import json
from typing import Annotated, Literal

from fl.config import check_range, load, to_dict
from fl.config.bounds import NonNegative, Range, Share, check_bounds
from fl.errors import ConfigError
from fl.privacy.terms import Terms
from fl.secagg.encoding import PROTOCOL, H
from fl.secagg.errors import MessageError
from fl.secagg.parameters import MIN_SITES, Thresholds, thresholds
from fl.secagg.profiles import AES_SUITE, SUITES, THIN, WIDE_BYTES, WIDE_CLIP, Profile, profile_named
from fl.secagg.thin_terms import ThinTerms
from fl.updates.rotation import PIECE, pieces_of

MAX_BYTES = 4 << 20
MAX_METRICS = 1 << 17
"""Maximum number of metrics per round; a histogram has one per bin."""

CUSTOM_APP = "flower app"
"""The ``task`` of a private round whose sites run a custom Flower app."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class RoundConfig:
    """The proposal for one attempt."""

    run_id: str
    """The run's id."""

    round: Annotated[int, Range(at_least=1, below=2**40)]
    """The round, from 1."""

    attempt: Annotated[int, Range(at_least=1, below=2**20)]
    """The attempt at this round, from 1."""

    aggregator: str
    """The aggregator's Ed25519 public key, in hexadecimal; it signs the receipt."""

    roster: str
    """``roster_hash`` of the roster's bytes, in hexadecimal."""

    schema: str
    """``schema_hash`` of the model's names and shapes, in hexadecimal."""

    sizes: tuple[int, ...]
    """Elements of each tensor, in order."""

    clips: tuple[float, ...]
    """Largest absolute value of an update's element, for each tensor."""

    n_max: int
    """Sites invited; bounds the largest quantised value."""

    n_min: Annotated[int, Range(at_least=MIN_SITES)] = MIN_SITES
    """Fewest sites that must advertise keys."""

    metrics: tuple[str, ...] = ()
    """Names of the metrics in the side vector."""

    weight_cap: Annotated[int, Range(at_least=0, at_most=2**31)] = 0
    """The number of examples at which a site has full weight; 0 gives every site the same weight."""

    l2_clip: NonNegative = 0.0
    """Bound on the L2 norm of a whole update, applied before ``clips``; 0 disables it."""

    max_dropout_fraction: Share = 1.0
    """A cap on dropouts after keys were advertised, as a fraction of the sites."""

    privacy: Literal["none", "site", "record", "patient"] = "none"
    """The privacy unit of the noise that sites add before masking. Without ``terms`` there is no noise."""

    profile: str = "standard"
    """Ring and trailer: see ``fl.secagg.profiles``."""

    suite: str = AES_SUITE
    """Ciphers."""

    task: str = ""
    """Digest of the task and its code, supplied by the engine."""

    protocol: Literal["fl-secagg/v1"] = PROTOCOL  # type: ignore[assignment]
    """This protocol."""

    terms: Terms | None = None
    """The differential privacy parameters. If set, each vector is a sum over records rather than an update, followed
    by the metrics as one more tensor."""

    wide: tuple[int, ...] | None = None
    """The positions of the tensors in the wide encoding, in order."""

    digest: Literal["blake3"] | None = None
    """Hashes the model, the masked vectors and the mean in place of SHA-256."""

    strict: tuple[int, ...] | None = None
    """The positions of the tensors that must not be clipped. A site declines if one exceeds its range."""

    strict_cap: Literal[True] | None = None
    """Whether a site declines if it has more examples than ``weight_cap``."""

    thin: ThinTerms | None = None
    """Set in every round of a thin run, whichever ring ``profile`` names."""

    def __post_init__(self) -> None:
        check_bounds(self)
        check_range("n_max", self.n_max, at_least=self.n_min)
        if self.suite not in SUITES:
            raise ConfigError(f"suite is {self.suite[:80]!r}, must be one of {', '.join(SUITES)}")
        for name in ("aggregator", "roster", "schema"):
            _check_hex(name, getattr(self, name))
        if not 1 <= len(self.run_id) <= 128 or not self.run_id.isprintable():
            raise ConfigError("run_id must have 1 to 128 printable characters")
        if len(self.sizes) != len(self.clips) or not self.sizes:
            raise ConfigError(f"{len(self.sizes)} sizes and {len(self.clips)} clips: each tensor needs one of each")
        if min(self.sizes) < 0 or not 0 < self.parameters < 2**40:
            raise ConfigError(f"the model has {self.parameters} parameters, at least one is needed")
        for clip in self.clips:
            check_range("clips", clip, above=0, at_most=1e30)
        if len(set(self.metrics)) != len(self.metrics) or len(self.metrics) > MAX_METRICS:
            raise ConfigError(f"metrics must be at most {MAX_METRICS} different names")
        if self.privacy not in ((self.terms.protects,) if self.terms else ("none", "site")):
            raise ConfigError(f"privacy is {self.privacy}, which does not match the privacy terms")
        if self.terms and (self.weight_cap or self.l2_clip or self.ring.ring_bits != 32):
            raise ConfigError("a private sum needs a 32-bit ring, and allows neither weights nor an l2_clip")
        if self.wide is not None:
            allowed = {index for index, clip in enumerate(self.clips) if clip == WIDE_CLIP}
            if self.terms or not self.wide or list(self.wide) != sorted(allowed.intersection(self.wide)):
                raise ConfigError(f"wide must list tensors with the range {WIDE_CLIP:g} in order, and excludes privacy")
        if self.strict is not None and not (self.strict and set(self.strict) <= set(range(len(self.sizes)))):
            raise ConfigError("strict must list positions of tensors")
        if self.terms and self.may_be_declined:
            raise ConfigError("a private sum cannot be declined, because that would reveal a bit without noise")
        self.ring.q_max(self.n_max)  # refuse too many sites before any training
        self._check_thin()

    def _check_thin(self) -> None:
        if self.thin and self.terms:
            raise ConfigError("a private sum cannot be thin, because its noise needs a 32-bit ring")
        if self.profile == THIN and not self.is_rotated:
            raise ConfigError("the profile thin needs a range for each piece")
        if self.thin and self.thin.ranges is not None:
            num_pieces = sum(-(-size // PIECE) for size in self.sizes)
            if len(self.thin.ranges) != num_pieces or self.ring.ring_bits > 16:
                raise ConfigError(f"a rotated sum needs {num_pieces} ranges, and a ring of at most 16 bits")

    @property
    def is_rotated(self) -> bool:
        """Whether the narrow tensors have the encoding of ``fl.secagg.thin_encoding``."""
        return bool(self.thin and self.thin.ranges is not None)

    @property
    def ring(self) -> Profile:
        """The profile that ``profile`` names."""
        return profile_named(self.profile)

    @property
    def may_be_declined(self) -> bool:
        """Whether a site's reply reveals if its update or its weight fits."""
        return bool(self.strict or self.strict_cap)

    @property
    def algorithm(self) -> Literal["sha256", "blake3"]:
        return self.digest or "sha256"

    @property
    def parameters(self) -> int:
        """P: elements of the model."""
        return sum(self.sizes)

    @property
    def length(self) -> int:
        """Elements of a masked vector: parameters and trailer, then the words of any wide elements."""
        return self.narrow_length + self.wide_elements * WIDE_BYTES // self.ring.dtype.itemsize

    @property
    def narrow_length(self) -> int:
        """Elements of a masked vector up to the end of its trailer."""
        if self.is_rotated:
            wide = set(self.wide or ())
            pieces = (piece for piece in pieces_of(self.sizes) if piece.tensor not in wide)
            return sum(piece.padded_size for piece in pieces) + self.ring.trailer
        return self.parameters - self.wide_elements + bool(self.wide) + self.ring.trailer

    @property
    def wide_elements(self) -> int:
        return sum(self.sizes[index] for index in self.wide or ())

    def thresholds(self, n: int) -> Thresholds:
        """Return the thresholds of a session of ``n`` sites."""
        max_dropouts = self.terms.max_dropouts if self.terms else None
        return thresholds(n, max_dropout_fraction=self.max_dropout_fraction, most_dropouts=max_dropouts)

    def is_sparse(self, n: int) -> bool:
        """Return whether a session of ``n`` sites uses the sparse mask graph."""
        return n > self.ring.sparse_above

    def encode(self) -> bytes:
        """Serialise as canonical JSON: sorted keys, no spaces."""
        return json.dumps(to_dict(self), sort_keys=True, separators=(",", ":"), ensure_ascii=True).encode()


@functools.lru_cache(maxsize=2)  # a site decodes it in each stage, and simulated sites share a process
def decode_config(data: bytes) -> RoundConfig:
    """Parse a configuration from its canonical bytes.

    Raises:
        MessageError: If they are not canonical, or not a configuration.
        ConfigError: If a value is out of its range.
        RingError: If the ring is too small for ``n_max`` sites.
    """
    if len(data) > MAX_BYTES:
        raise MessageError(f"the configuration has {len(data)} bytes, the limit is {MAX_BYTES}")
    try:
        values = json.loads(data)
    except (ValueError, RecursionError) as err:
        raise MessageError("the configuration is not JSON") from err
    if not isinstance(values, dict):
        raise MessageError("the configuration is not a table")
    config = load(RoundConfig, values, table="secagg")
    if config.encode() != data:
        raise MessageError("the configuration is not in its canonical form", code="not_canonical")
    return config


def config_hash(data: bytes) -> bytes:
    """Hash the configuration's received bytes; keys and signatures are bound to this hash."""
    return H("cfg", data)


def schema_hash(entries: tuple[tuple[str, tuple[int, ...]], ...]) -> bytes:
    """Hash a model's names and shapes in order, as given by ``fl.arrays.Layout.entries``."""
    return H("schema", *(part for name, shape in entries for part in (name, H("shape", *shape))))


def _check_hex(name: str, value: str) -> None:
    try:
        wrong = len(bytes.fromhex(value)) != 32 or value != value.lower()
    except ValueError:
        wrong = True
    if wrong:
        raise ConfigError(f"{name} must be 32 bytes in hexadecimal")
