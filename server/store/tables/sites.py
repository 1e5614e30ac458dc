"""The tables of the site registry: sites, their keys, certificates and join tokens, their traffic and history."""

from __future__ import annotations

from sqlalchemy import BigInteger, ForeignKey, Index, LargeBinary, String, Text, false
from sqlalchemy.orm import Mapped, mapped_column

from server.store.tables.base import Base


class Site(Base):
    """A site; its number stays when it is renamed."""

    __tablename__ = "sites"
    number: Mapped[int] = mapped_column(primary_key=True)
    id: Mapped[str] = mapped_column(String(63), unique=True)
    state: Mapped[str] = mapped_column(String(16))
    """``invited`` (has not joined yet), ``active``, ``quarantined`` or ``revoked``."""
    reason: Mapped[str] = mapped_column(Text, default="")
    """Why it is quarantined or revoked."""
    created_s: Mapped[float]
    changed_s: Mapped[float]
    """When the state last changed. All times are Unix times in seconds."""
    seen_s: Mapped[float | None]
    report: Mapped[str] = mapped_column(Text, default="")
    """The latest status report, as JSON."""
    labels: Mapped[str] = mapped_column(Text, default="{}", server_default="{}")
    """Labels set by operators, as JSON such as ``{"region": "north"}``. Runs select sites by label."""
    standing: Mapped[str] = mapped_column(String(48), default="", server_default="")
    """Cached state, condition and level, such as ``active away bad``, for filters (``views.site.site_status``)."""
    said: Mapped[str] = mapped_column(Text, default="", server_default="")
    """Cached text for searches: the ID, status text and labels, in lower case."""
    holds_until_s: Mapped[float] = mapped_column(default=0.0, server_default="0")
    """When ``standing`` and ``said`` expire; 0 if a change has invalidated them."""
    ledger_marks: Mapped[str] = mapped_column(Text, default="{}", server_default="{}")
    """The highest counters that the site has reported (``fl.link.marks``), as JSON. They reveal a rollback to it."""
    disconnected_s: Mapped[float | None]
    """Since when a running gateway has found the site offline; ``None`` again with its next contact."""
    waiting_since_s: Mapped[float | None]
    """Since when the site has reported the same wait without progress, on the centre's clock."""
    undelivered_s: Mapped[float | None]
    """When the site last reported a reply that it had to abandon, on the centre's clock."""

    __table_args__ = (Index("ix_sites_standing", "standing", "id"), Index("ix_sites_holds_until_s", "holds_until_s"))


class GatewayHeartbeat(Base):
    """A single row that the running gateway updates, so that its downtime is not attributed to the sites."""

    __tablename__ = "gateway_heartbeat"
    number: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    started_s: Mapped[float]
    """Since when the heartbeats have had no gap."""
    at_s: Mapped[float]


class Tally(Base):
    """The number of sites with each standing, which saves counting them for each request."""

    __tablename__ = "tallies"
    standing: Mapped[str] = mapped_column(String(48), primary_key=True)
    sites: Mapped[int]


class Key(Base):
    """A current or former public key of a site. No key ever belongs to two sites."""

    __tablename__ = "keys"
    sha256: Mapped[str] = mapped_column(String(64), primary_key=True)
    site: Mapped[int] = mapped_column(ForeignKey("sites.number"), index=True)
    kind: Mapped[str] = mapped_column(String(16))
    """``transport``, ``node`` or ``identity``."""
    public: Mapped[bytes] = mapped_column(LargeBinary)
    """DER, PEM, or 32 bytes; as in ``fl.link.identity.PublicKeys``."""
    since_s: Mapped[float]
    until_s: Mapped[float | None]
    node_id: Mapped[str | None] = mapped_column(String(20))
    """Flower's node ID while a node key is registered; text, because the ID goes up to 2**64."""


class Certificate(Base):
    """A client certificate issued to a site. A certificate without a row is rejected, whoever signed it."""

    __tablename__ = "certificates"
    sha256: Mapped[str] = mapped_column(String(64), primary_key=True)
    site: Mapped[int] = mapped_column(ForeignKey("sites.number"), index=True)
    key: Mapped[str] = mapped_column(ForeignKey("keys.sha256"))
    der: Mapped[bytes] = mapped_column(LargeBinary)
    issued_s: Mapped[float]
    expires_s: Mapped[float]
    authority: Mapped[int]
    ended_s: Mapped[float | None]
    """When it was revoked or replaced."""
    ended_why: Mapped[str] = mapped_column(Text, default="")
    is_site_revoked: Mapped[bool] = mapped_column(default=False, server_default=false())
    """Whether it ended because its site was revoked. The site may have rejoined since, on another machine."""


class Token(Base):
    """A join token. Its private key is not stored at the centre."""

    __tablename__ = "tokens"
    id: Mapped[str] = mapped_column(String(32), primary_key=True)
    site: Mapped[int] = mapped_column(ForeignKey("sites.number"), index=True)
    certificate_sha256: Mapped[str] = mapped_column(String(64), unique=True)
    issued_s: Mapped[float]
    expires_s: Mapped[float]
    new_keys: Mapped[bool]
    used_s: Mapped[float | None]
    withdrawn_s: Mapped[float | None]


class Request(Base):
    """A site's enrolment request, and the decision on it."""

    __tablename__ = "requests"
    token: Mapped[str] = mapped_column(ForeignKey("tokens.id"), primary_key=True)
    site: Mapped[int] = mapped_column(ForeignKey("sites.number"), index=True)
    transport: Mapped[bytes] = mapped_column(LargeBinary)
    node: Mapped[bytes] = mapped_column(LargeBinary)
    identity: Mapped[bytes] = mapped_column(LargeBinary)
    fingerprint: Mapped[str] = mapped_column(String(24))
    version: Mapped[str] = mapped_column(String(64))
    asked_s: Mapped[float]
    state: Mapped[str] = mapped_column(String(16))
    """``waiting``, ``approved`` or ``refused``."""
    decided_s: Mapped[float | None]
    decided_by: Mapped[str] = mapped_column(String(64), default="")
    reason: Mapped[str] = mapped_column(Text, default="")
    certificate: Mapped[str | None] = mapped_column(ForeignKey("certificates.sha256"))


class Counter(Base):
    """A site's traffic in one run; run ``0`` collects traffic outside any run."""

    __tablename__ = "counters"
    site: Mapped[int] = mapped_column(ForeignKey("sites.number"), primary_key=True)
    run_id: Mapped[str] = mapped_column(String(20), primary_key=True)
    up_bytes: Mapped[int] = mapped_column(BigInteger)
    down_bytes: Mapped[int] = mapped_column(BigInteger)
    calls: Mapped[int] = mapped_column(BigInteger)


class Event(Base):
    """An entry in a site's history, as shown by ``fl server site show``."""

    __tablename__ = "events"
    number: Mapped[int] = mapped_column(primary_key=True)
    site: Mapped[int] = mapped_column(ForeignKey("sites.number"), index=True)
    at_s: Mapped[float]
    what: Mapped[str] = mapped_column(String(32))
    words: Mapped[str] = mapped_column(Text, default="")


class Revision(Base):
    """A single row that counts admission changes, so that a gateway knows when to drop its certificate cache."""

    __tablename__ = "revision"
    number: Mapped[int] = mapped_column(primary_key=True)
    value: Mapped[int]
