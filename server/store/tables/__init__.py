"""The store's schema, one module per subject. Each change needs a migration; a test checks that both agree."""

from server.store.tables import totals, usage  # noqa: F401 (they add their tables to the schema)
from server.store.tables.audit import Audit
from server.store.tables.backfills import Backfill
from server.store.tables.base import Base
from server.store.tables.device_logins import DeviceLogin
from server.store.tables.forms import FormAnswer, FormDraft
from server.store.tables.history import AvailabilityBucket, RoundBucket
from server.store.tables.models import Alias, DeletedModel, Model, ModelResult
from server.store.tables.notifications import Notification, Recipient
from server.store.tables.pipelines import Execution, Pipeline, StageRun
from server.store.tables.projects import Project
from server.store.tables.releases import ReleaseFloor, Rollout, Served
from server.store.tables.runs import Failure, Metric, MetricSummary, Round, RoundReply, Run, Use
from server.store.tables.sites import (
    Certificate,
    Counter,
    Event,
    GatewayHeartbeat,
    Key,
    Request,
    Revision,
    Site,
    Tally,
    Token,
)
from server.store.tables.users import AccessToken, SignInLink, User, WebSession

__all__ = [
    "AccessToken",
    "Alias",
    "Audit",
    "AvailabilityBucket",
    "Backfill",
    "Base",
    "Certificate",
    "Counter",
    "DeletedModel",
    "DeviceLogin",
    "Event",
    "Execution",
    "Failure",
    "FormAnswer",
    "FormDraft",
    "GatewayHeartbeat",
    "Key",
    "Metric",
    "MetricSummary",
    "Model",
    "ModelResult",
    "Notification",
    "Pipeline",
    "Project",
    "Recipient",
    "ReleaseFloor",
    "Request",
    "Revision",
    "Rollout",
    "Round",
    "RoundBucket",
    "RoundReply",
    "Run",
    "Served",
    "SignInLink",
    "Site",
    "StageRun",
    "Tally",
    "Token",
    "Use",
    "User",
    "WebSession",
]
