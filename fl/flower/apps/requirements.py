"""Checks a Flower app's declared requirements at the centre and at the sites, before the app starts.

Apps declare packages that they never import, and pin versions that they do not need, so an unmet requirement is only a
warning. The run stops if it cannot work: a declared distribution is missing, and the ServerApp, or the ClientApp at
every online site, unconditionally imports a module that is missing.
"""

from __future__ import annotations

import time

from flwr.app import Message, RecordDict

from fl import console
from fl.aggregation.waiting.approvals import FIRST_REPLY_TIMEOUT_S
from fl.config.names import printable
from fl.errors import RunError
from fl.flower.apps import environment, unmet_requirements
from fl.flower.apps.environment import Declaration
from fl.flower.apps.grid import AppGrid
from fl.flower.apps.unmet_requirements import MAX_NAMES as MAX_NAMES
from fl.flower.apps.unmet_requirements import MAX_WARNINGS as MAX_WARNINGS
from fl.flower.apps.unmet_requirements import SITE_FIX as SITE_FIX
from fl.journal import events
from fl.journal.event_log import Journal
from fl.protocol.requirements import MAX_DETAIL_CHARS, REPORT_KEY, REQUIREMENTS_MESSAGE_TYPE, Report
from fl.system.text import join_names

STRAGGLER_TIMEOUT_S = 10.0
"""How long the other sites are awaited once one site can run the app, because their reports only add warnings."""
WAIT_SLICE_S = 0.5
CENTRE_FIX = "install them in the centre's Python environment"
NO_REPLY = "no reply in time; the site may be busy"


def check(grid: AppGrid, journal: Journal, bundle: bytes) -> None:
    """Compare the app's requirements with each environment that will run it, and journal the warnings.

    A run that resumes after its first round began is not checked again. A run that restarts earlier is not stopped
    because of its sites, which may still be reconnecting.

    Raises:
        RunError: If the ServerApp cannot be imported, or the ClientApp cannot be imported at any online site.
        StorageError: If the journal cannot be written.
    """
    if journal.state.rounds:
        return
    declaration = Declaration.of(bundle)
    warnings = [f"requirements not checked: {problem}" for problem in declaration.problems]
    unmet = environment.compare(declaration)
    if lacking := unmet_requirements.describe(declaration, Report(unmet)):
        is_missing = any(entry.kind == "missing" for entry in unmet)
        if is_missing and (modules := declaration.missing_modules("serverapp")):
            raise RunError(
                f"the centre lacks {lacking}, and the ServerApp imports {join_names(modules, MAX_NAMES)}: {CENTRE_FIX}"
            )
        warnings.append(f"the centre lacks {lacking}: if the ServerApp needs them, {CENTRE_FIX}")
    if declaration.requirements:
        reports = _ask_sites(grid)
        if journal.state.sessions <= 1:
            unmet_requirements.require_one_site(declaration, reports, "ClientApp")
        warnings += unmet_requirements.site_warnings(declaration, reports, "ClientApp")
        if not reports:
            warnings.append("requirements not checked at the sites: none is online yet")
    warnings = unmet_requirements.limited(warnings)
    for warning in warnings:
        console.warn(warning)
    if new := tuple(warning for warning in warnings if warning not in journal.state.warnings):
        journal.append(events.DataChecked(warnings=new))


def check_locally(bundle: bytes) -> list[str]:
    """Return the warnings about an app's requirements that this computer can give, for ``fl run check``."""
    declaration = Declaration.of(bundle)
    warnings = [f"requirements not checked: {problem}" for problem in declaration.problems]
    if lacking := unmet_requirements.describe(declaration, Report(environment.compare(declaration))):
        warnings.append(f"this computer lacks {lacking}; the centre and the sites are checked when a run starts")
    for component, title in (("serverapp", "ServerApp"), ("clientapp", "ClientApp")):
        if modules := declaration.missing_modules(component):
            warnings.append(
                f"the {title} imports {join_names(modules, MAX_NAMES)}, which this computer lacks: "
                "project.dependencies must list each package that the app imports"
            )
    return warnings


def _ask_sites(grid: AppGrid) -> dict[str, Report]:
    """Return the report of each online site."""
    sites = {node: grid.site_of(node) for node in grid.get_node_ids()}
    reports = {site: Report(unchecked=NO_REPLY) for site in sites.values()}
    messages = [Message(RecordDict(), node, REQUIREMENTS_MESSAGE_TYPE) for node in sites]
    waiting = set(filter(None, grid.push_messages(messages))) if messages else set()
    deadline = time.monotonic() + FIRST_REPLY_TIMEOUT_S
    while waiting and (left_s := deadline - time.monotonic()) > 0:
        for reply in grid.wait(sorted(waiting), min(left_s, WAIT_SLICE_S)):
            waiting.discard(reply.metadata.reply_to_message_id)
            if site := sites.get(reply.metadata.src_node_id):  # SuperLink itself replies for a site that went offline
                report = reports[site] = _report_in(reply)
                if not report.cannot_start:
                    deadline = min(deadline, time.monotonic() + STRAGGLER_TIMEOUT_S)
    return reports


def _report_in(reply: Message) -> Report:
    if reply.has_error():
        return Report(unchecked=printable(reply.error.reason or "no reason given", MAX_DETAIL_CHARS))
    record = reply.content.config_records.get(REPORT_KEY)
    return Report.decode(None if record is None else record.get(REPORT_KEY))
