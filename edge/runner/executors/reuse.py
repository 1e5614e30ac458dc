"""Decides whether an admitted request may share a process with the other requests of its run."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
from collections.abc import Mapping

from edge.request import SiteRequest
from edge.site_file import SiteFile
from fl.errors import ConfigError
from fl.flower import app_settings, signing
from fl.flower.node import STAGE_RECORD
from fl.flower.wire import messages
from fl.policy.loader import Policy
from fl.projects.script import is_script
from fl.protocol.operations import privacy_terms
from fl.protocol.protection import MinimumProtection
from fl.tasks import registry

_private_runs: set[int] = set()
"""The runs that have had a private request. A centre declares no protection for a Flower app."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Reuse:
    """The decision for one request."""

    is_allowed: bool = False
    is_requested: bool = False
    """Whether the run sets ``keep_loaded = true``."""
    obstacle: str = ""
    """Why the site denies that, for its owner."""
    latent_obstacle: str = ""
    """Why it would deny that, if the run does not set it."""


def decide(
    site: SiteFile, policy: Policy, request: SiteRequest, message_id: str, configs: Mapping[str, bytes]
) -> Reuse:
    """Decide for a request, given its serialised ``ConfigRecord`` objects."""
    keep_loaded = request.keep_loaded if request.is_run_file else _read_app(request.bundle).keep_loaded
    if not request.is_builtin and (policy.needs_noise or is_private(request, message_id, configs)):
        _private_runs.add(request.run_id)
    obstacle = _obstacle(site, request)
    if not keep_loaded:
        is_default = keep_loaded is None and request.is_builtin
        return Reuse(is_allowed=is_default and not obstacle, latent_obstacle=obstacle)
    return Reuse(is_allowed=not obstacle, is_requested=True, obstacle=obstacle)


def _obstacle(site: SiteFile, request: SiteRequest) -> str:
    if site.warm_apps == 0:
        return "the site sets warm_apps = 0"
    if request.run_id in _private_runs:
        return "it runs custom code with differential privacy"
    has_ranks = site.data_parallel is True or site.data_parallel > 1
    name = request.job.task.get("name") if request.job else None
    if has_ranks and request.job and name not in registry.ANALYSES and not is_script(name):
        return "the site sets data_parallel, whose ranks need a new process"
    return ""


def is_private(request: SiteRequest, message_id: str, configs: Mapping[str, bytes]) -> bool:
    """Return whether a request is part of a run with differential privacy."""
    if request.job is None:
        stage = messages.config_record(message_id, configs, STAGE_RECORD)
        return bool(stage and "privacy" in stage) or _read_app(request.bundle).has_privacy_mod
    try:
        declared = MinimumProtection.decode(request.study.protection)
    except ConfigError:
        return True
    return declared.epsilon is not None or privacy_terms(request.job.request) is not None


@dataclasses.dataclass(frozen=True, slots=True)
class _FlowerApp:
    keep_loaded: bool = False
    has_privacy_mod: bool = False


@functools.lru_cache(maxsize=2)
def _read_app(bundle: bytes) -> _FlowerApp:
    with contextlib.suppress(ConfigError, ValueError):  # Flower runs such an app anyway
        files = signing.read_bundle(bundle)
        has_privacy_mod = any(b"privacy_mod" in content for name, content in files.items() if name.endswith(".py"))
        return _FlowerApp(app_settings.keep_loaded(signing.project_of(files)), has_privacy_mod)
    return _FlowerApp()
