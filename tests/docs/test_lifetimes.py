"""The page on lifetimes accounts for every table of the store, and its figures are those of the code."""

import re

import pytest
import yaml

from edge.cluster.identity import MAX_LEDGER_BYTES
from edge.console import certificate
from edge.fleet import doctor, pins
from edge.fleet.deploys import renewal
from edge.fleet.operations import helm
from edge.link import upkeep
from edge.owner.approvals import store as approvals
from edge.runner.state import app_state_store, site_state
from edge.runner.task import clientapp
from edge.site_file import SiteFile
from edge.spool import inbox, stored_replies, studies
from edge.status import work_directories
from fl.journal import run_log
from fl.link import certificates, identity
from fl.serving import access_log, credentials
from fl.system.processes import supervision
from fl.tasks.weights import user_cache
from fl.web import drafts
from server.actions import device_logins, idempotency, sign_in_links, users
from server.api import limits
from server.backup import writing
from server.control_plane import process
from server.gateway import files
from server.notifications import outbox
from server.registry import ca, sites
from server.retention import uploaded_files, worker
from server.scheduler import rollouts
from server.settings.access import AccessConfig
from server.settings.server import AppsConfig, EnrolmentConfig
from server.store import buckets, pipelines
from server.store.tables import Base
from server.views import expiring
from server.views.site import condition
from tests.support import pages

PAGE = pages.read("docs/reference/lifetimes.md")
ROWS = {line.split("|")[1].strip(): line for line in PAGE.splitlines() if line.startswith("| ")}
SHARES = {2 / 3: "two thirds", 1 / 4: "last quarter"}
ENROLMENT = EnrolmentConfig()
SITE = SiteFile(id="a", gateways=("gateway",))
CHART = yaml.safe_load(pages.read("helm/fl-server/values.yaml"))


def days(seconds):
    return f"{seconds / 86_400:,g} days"


def hours(seconds):
    return f"{seconds / 3600:g} hours"


def minutes(seconds):
    return f"{seconds / 60:g} minutes"


def mib(size_bytes):
    return f"{size_bytes / 2**20:g} MiB"


FIGURES = {
    "Site certificate": [
        f"{ENROLMENT.certificate_days:g} days",
        SHARES[identity.RENEW_AT],
        days(sites.CERTIFICATE_RETENTION_S),
        SHARES[condition.OVERDUE],
    ],
    "Gateway and API certificates": [f"{ENROLMENT.certificate_days:g} days"],
    "Certificate authority (CA)": [f"{ca.LIFETIME_DAYS:,} days", SHARES[identity.RENEW_AT]],
    "Roster": [f"{ENROLMENT.roster_days} days", days(expiring.ROSTER_WARNING_S)],
    "Internal certificates": [f"{certificates.VALID_FOR.days / 365.25:g} years"],
    "Supplied API certificate": [minutes(process.REFRESH_EVERY_S), days(expiring.WARNING_S)],
    "Supplied CA files": [days(expiring.WARNING_S)],
    "Access token": [
        f"{users.TOKEN_DAYS:g} days",
        f"{users.MAX_TOKEN_DAYS:g} days",
        days(worker._EXPIRED_TOKEN_RETAINED_S),
        days(expiring.WARNING_S),
        days(expiring.MIN_TOKEN_LIFE_S),
    ],
    "Token of `flwr login`": [
        f"{device_logins.TOKEN_DAYS} days",
        minutes(device_logins.EXPIRES_IN_S),
        f"{device_logins.MAX_REQUESTS:,} login requests",
    ],
    "Dashboard session": [f"{AccessConfig().session_hours:g} hours"],
    "Sign-in link of `fl up`": [minutes(sign_in_links.EXPIRES_IN_S)],
    "Answer to a dashboard form": [f"{idempotency.ANSWER_DAYS} days"],
    "Input of a form whose session had ended": [hours(drafts.LIFETIME_S), f"{drafts.MAX_DRAFTS} drafts"],
    "Join token": [f"{ENROLMENT.token_hours:g} hours"],
    "Recording of a Flower app": [f"{AppsConfig().replay_limit_gib:g} GiB"],
    "Released ONNX files": [f"last {rollouts.RETAINED_RELEASES}", hours(rollouts.KEEP_UNUSED_S)],
    "Uploaded weights, partial uploads": [hours(uploaded_files.MIN_AGE_S)],
    "Files and messages in transit": [minutes(files.RETENTION_S)],
    "Pipeline history": [f"{pipelines.HISTORY_LIMIT} executions", days(pipelines.DELETED_HISTORY_S)],
    "Fleet history": [days(max(buckets.RETENTION_S.values()))],
    "Notification outbox": [days(outbox.RETENTION_S), f"{len(outbox.RETRY_DELAYS_S) + 1} attempts"],
    "Centre's logs": [mib(supervision.MAX_LOG_BYTES), mib(run_log.DEFAULT_MAX_BYTES)],
    "Centre's memory": [f"{limits.MAX_BUCKETS:,} clients"],
    "Scheduled backups": [
        f"keeps {CHART['backup']['keep']}",
        hours(writing._ABANDONED_AFTER_S),
        days(expiring.MIN_BACKUP_AGE_S),
    ],
    "Rollout state": [mib(supervision.MAX_LOG_BYTES), f"{helm.HISTORY} revisions"],
    "Converted weights, unpacked bases": [days(user_cache.RETAINED_S)],
    "Approval of a study": [
        days(upkeep.STUDY_IN_USE_S),
        days(upkeep.APPROVAL_WARNING_S),
        days(expiring.WARNING_S),
        SHARES[upkeep.APPROVAL_WARNING_SHARE],
    ],
    "Studies and their code": [
        f"{approvals.MAX_UNDECIDED} undecided",
        mib(approvals.MAX_UNDECIDED_BYTES),
        days(approvals.STALE_S),
    ],
    "Console's certificate": [f"{certificate.VALID_FOR.days} days"],
    "Privacy budget": [f"{100 * upkeep.BUDGET_WARNING_SHARE:g} % of"],
    "Site state": [days(site_state.COMPACT_AFTER_S), days(site_state.EXPIRE_AFTER_S)],
    "State of Flower apps": [days(app_state_store.RETAINED_S), f"{SITE.app_state_mib} MiB"],
    "Unpacked apps and their packages": [f"{clientapp.MAX_UNPACKED_APPS} apps", f"{SITE.wheelhouse_mib} MiB"],
    "Work directories": [days(work_directories.RETAINED_S), f"{work_directories.MAX_RETAINED} directories"],
    "Spool": [
        days(inbox.RUN_RETAINED_S),
        days(stored_replies.RETAINED_S),
        days(studies.RETAINED_S),
        f"{SITE.outbox_mib} MiB",
    ],
    "Site's logs": [mib(supervision.MAX_LOG_BYTES), mib(access_log.MAX_BYTES), f"{access_log.OLD_FILES} copies"],
    "Model server's certificate": [f"{credentials.EXPIRY_WARNING.days} days"],
    "Identity Secret": [f"{MAX_LEDGER_BYTES >> 10} KiB"],
    "K3s and MicroK8s certificates": [days(renewal.RENEW_BEFORE_S), f"{doctor.CERTIFICATE_DAYS} days"],
    "Pinned images": [f"{pins.VERSIONS_RETAINED} versions"],
}
"""The figures of each row, in their order."""


@pytest.mark.parametrize("item", FIGURES)
def test_the_figures_are_those_of_the_code(item):
    assert re.search(".*".join(rf" {re.escape(figure)}\b" for figure in FIGURES[item]), ROWS[item])


def test_every_table_of_the_store_is_in_one_row():
    listed = re.findall(r"`(\w+)`", " ".join(re.findall(r"\bstore: ([^|;]+)", PAGE)))
    assert sorted(listed) == sorted(Base.metadata.tables)


def test_the_alerts_exist():
    alerts = re.findall(r"alert: (\w+)", pages.read("server/monitoring/alerts.yaml"))
    assert set() < set(re.findall(r"`(Fedfleet\w+)`", PAGE)) <= set(alerts)
