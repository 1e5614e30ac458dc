"""What the owner sees of the served models, and the owner's requests to the link."""

from __future__ import annotations

import contextlib
import datetime
import os
import time

from edge.home import Home
from edge.serving import overview
from edge.serving.model import ACCEPT_REQUEST, RESET_REQUEST, ROLLBACK_REQUEST, directory_of
from edge.serving.overview import ModelOverview
from edge.serving.summary import ServingSummary
from fl.config import names, unknown
from fl.errors import ConfigError
from fl.link.serving_report import ServedModel
from fl.protocol.tags import Tag, has_tag
from fl.serving.drift import THRESHOLD, WINDOW_ROWS
from fl.system.files import sync_directory
from fl.system.files.file_errors import writing
from fl.system.text import counted

WAIT_S = 15.0


def summary_rows(found: ServingSummary | None) -> list[tuple[str, str]]:
    """Return one row for the server, and one for each model."""
    if found is None:
        return []
    models = [model.served for model in found.models]
    rows = [("model server", found.url + (f": {found.problem}" if found.problem else ""))]
    return rows + [(f"model {model.alias}", names.printable(_describe(model), 2000)) for model in models]


def drift_rows(model: ModelOverview) -> list[tuple[str, str, str]]:
    """Return the name, PSI and state of each feature."""
    rows = []
    for feature in model.features:
        psi, name = feature.psi, names.printable(feature.name, 100)
        if psi is not None:
            rows.append((name, f"{psi:.2f}", "drifted" if psi > THRESHOLD else "stable"))
        elif feature.baseline_rows < WINDOW_ROWS:
            rows.append((name, "", f"baseline has {feature.baseline_rows} of {WINDOW_ROWS} rows"))
        else:
            rows.append((name, "", "collecting the first window"))
    return rows


def event_rows(model: ModelOverview) -> list[tuple[str, str, str, str]]:
    """Return the time, version, state and reason of each recent transition."""
    return [
        (
            datetime.datetime.fromtimestamp(event.at_s).strftime("%Y-%m-%d %H:%M:%S"),
            f"v{event.number}",
            event.state.replace("_", " "),
            names.printable(event.reason, 1000),
        )
        for event in model.events
    ]


def find(home: Home, alias: str) -> ModelOverview:
    """Return a model by its alias.

    Raises:
        ConfigError: If the site serves no such model.
    """
    models = {model.served.alias: model for model in overview.read(home).models}
    if not models:
        raise ConfigError("this site serves no model", hint=f"opt in with [serving] in {home.policy}")
    if alias not in models:
        raise unknown("model", names.printable(alias, 100), models)
    return models[alias]


def rollback_target(model: ModelOverview, number: int | None) -> int:
    """Return the version that a rollback removes: ``number``, or else the newest one.

    Raises:
        ConfigError: If it is not in use, or no number is given and nothing would be served afterwards.
    """
    served = model.served
    in_use = [version for version in (model.candidate, served.active) if version]
    if not in_use:
        raise ConfigError(f"{served.alias} has no version to roll back")
    if number is not None and number not in in_use:
        listed = " or ".join(map(str, in_use))
        raise ConfigError(f"version {number} of {served.alias} is not in use", hint=f"--model-version {listed}")
    if number is None and not model.candidate and not served.previous:
        raise ConfigError(
            f"{served.alias} has no earlier version than v{served.active}",
            hint=f"to stop serving it until the next release, add --model-version {served.active}",
        )
    return number or in_use[0]


def request_rollback(home: Home, model: ModelOverview, number: int, *, is_running: bool) -> bool:
    """Ask the link to remove a version for good. Return whether it has done so; otherwise the request stays."""
    return _request(home, model, f"{ROLLBACK_REQUEST}{number}", is_running)


def request_reset(home: Home, model: ModelOverview, *, is_running: bool) -> bool:
    """Ask the link to discard the drift baseline. Return whether it has done so; otherwise the request stays.

    Raises:
        ConfigError: If no version was ever installed.
    """
    if not model.events:
        raise ConfigError(f"{model.served.alias} has no baseline, because no release was installed yet")
    return _request(home, model, RESET_REQUEST, is_running)


def request_acceptance(home: Home, model: ModelOverview, number: int, *, is_running: bool) -> bool:
    """Accept a candidate's new schema. Return whether the link has stored that; otherwise the request stays.

    Raises:
        ConfigError: If that version does not await it.
    """
    alias = model.served.alias
    if not has_tag(model.served.reason, Tag.SCHEMA_UNACCEPTED):
        raise ConfigError(f"no version of {alias} awaits your acceptance", hint=f"fl site model status {alias}")
    if number != model.candidate:
        raise ConfigError(
            f"v{model.candidate} of {alias} awaits your acceptance, not v{number}",
            hint=f"review its changes with fl site model status {alias}",
        )
    return _request(home, model, f"{ACCEPT_REQUEST}{number}", is_running)


def _request(home: Home, model: ModelOverview, name: str, is_running: bool) -> bool:
    path = directory_of(home.serving, model.served.project, model.served.alias) / name
    with writing(path):
        path.touch(mode=0o600)  # an empty file needs no free block
        sync_directory(path.parent)
    with contextlib.suppress(OSError):  # after sudo, the file should belong to the site's user
        os.chown(path, path.parent.stat().st_uid, path.parent.stat().st_gid)
    deadline = time.monotonic() + (WAIT_S if is_running else 0)
    while path.exists() and time.monotonic() < deadline:
        time.sleep(0.05)
    return not path.exists()


def _describe(model: ServedModel) -> str:
    parts = []
    if model.active:
        details = [f"v{model.active} active", *([f"v{model.previous} retained"] if model.previous else [])]
        details += [counted(model.requests or 0, "request"), counted(model.errors or 0, "error")]
        details += [f"p95 {model.p95_ms:g} ms"] if model.p95_ms else []
        details += [f"drift: {', '.join(model.drift)}"] if model.drift else []
        parts.append(", ".join(details))
    else:
        parts.append("not served" if model.latest else "no release yet")
    if model.latest and (model.latest, "active") != (model.active, model.state):
        parts.append(f"v{model.latest} {model.state.replace('_', ' ')}")
        return "; ".join(parts) + (f": {model.reason}" if model.reason else "")
    return "; ".join(filter(None, [*parts, model.reason]))
