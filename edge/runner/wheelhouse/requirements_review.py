"""Finds the requirements of a study that its tasks would lack, for the owner's review. Nothing leaves the site.

Task pods have their own image and mounts, so the runner answers from a new pod (``conformance.pods``).
"""

from __future__ import annotations

import dataclasses
from pathlib import Path

from edge.home import Home
from edge.owner.approvals import store
from edge.owner.approvals.store import Entry
from edge.owner.approvals.study_code import read_code
from edge.runner.task.clientapp import App
from edge.runner.wheelhouse.supply import Supply
from edge.status import conformance
from fl.errors import FLError
from fl.flower import signing
from fl.flower.apps import environment
from fl.flower.apps.environment import Declaration
from fl.projects import manifest
from fl.protocol.requirements import Report

POD_WITHIN_S = 60.0


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Finding:
    """One requirement at this site."""

    requirement: str
    state: str
    """``available``, ``lacking``, ``not needed here`` or ``not checked``."""
    detail: str


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Review:
    """A study's requirements at this site."""

    findings: list[Finding]
    unchecked: str
    """Why there was no comparison; empty if there was one."""
    image_key: str
    """The study's key in ``app_images``; empty without task pods."""


def stored_app(home: Home, entry: Entry) -> App:
    """Return a study's app, without unpacking it."""
    bundle = store.bundle_path(home, entry.scope.app).read_bytes()
    if entry.scope.kind != "custom task":
        return App(entry.scope.app, Path(), "", bundle)
    project = manifest.of_files(signing.read_bundle(bundle))
    return App(entry.scope.app, Path(), "", bundle, project=project, task=entry.name)


def review(home: Home, entry: Entry) -> Review | None:
    """Check a study's requirements without running its code; ``None`` if it declares none."""
    if not entry.scope.app:
        return None
    read_code(home, entry.scope.app)  # reports a missing or changed bundle
    app = stored_app(home, entry)
    declaration = Declaration.of(app.bundle)
    if not declaration.requirements:
        return None
    site = home.site()
    image_key = ""
    if site.pods is None:
        report = Supply(site.wheelhouse, limit_mib=site.wheelhouse_mib, say=lambda _: None).preview(app)
    else:
        report = _ask_pod(home, entry)
        image_key = f"task/{app.task}" if app.task else declaration.name
    details = {unmet.index: unmet.detail for unmet in report.unmet}
    findings = []
    for index, requirement in declaration.requirements.items():
        if report.unchecked:
            state = "not checked"
        elif index in details:
            state = "lacking"
        else:
            state = "available" if environment.applies(requirement) else "not needed here"
        text = environment.describe(requirement)
        findings.append(Finding(requirement=text, state=state, detail=details.get(index, "")))
    return Review(findings=findings, unchecked=report.unchecked, image_key=image_key)


def _ask_pod(home: Home, entry: Entry) -> Report:
    request = conformance.ConformanceOptions(timeout_s=POD_WITHIN_S, checks_gpu=False, study=entry.id)
    try:
        return Report.decode(conformance.check_study(home, request))
    except FLError as err:
        return Report(unchecked=err.message)
    except OSError:
        return Report(unchecked="the site's runner did not answer")
