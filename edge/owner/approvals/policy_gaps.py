"""Finds a request's gaps: what it asks for beyond the owner's policy and the dataset's offer. No data is read.

An approval stores the key of each item that it waives, such as one column. Texts may change, but keys must not.
"""

from __future__ import annotations

import contextlib
import dataclasses
import hashlib
import json
from collections.abc import Iterable, Iterator, Mapping
from typing import Self

from edge.home import Home
from edge.owner.approvals import app_masks, bundle, sent_base, store
from edge.owner.approvals.app_masks import Masks
from edge.owner.datasets import Dataset
from edge.request import SiteRequest, asked_by
from fl.config import load
from fl.config.task_specs import kinds_in, tables_of
from fl.data.column_mapping import as_values
from fl.data.holdout import Holdout
from fl.errors import ConfigError, RefusedError
from fl.flower.records import RunFileJob
from fl.policy import row_selections
from fl.policy.analyses import BY_SITE, CUSTOM, DISCLOSES
from fl.policy.loader import Policy
from fl.policy.request import is_fit_request
from fl.policy.site_checks import app_gap
from fl.protocol.approval import UNMASKED_RESULTS
from fl.protocol.operations import CheckData, operation_of
from fl.protocol.protection import MinimumProtection
from fl.protocol.study import FOR_AUROC
from fl.tasks import registry
from fl.tasks.registry.columns import columns_of

UNMASKED = "unmasked"
"""The key of the gap of a study whose results are not masked."""

NETWORK, LOOPBACK, UNCONFINED = "network", "loopback", "unconfined"
"""The keys of the gaps in the confinement of custom code."""

_PLAIN = "text:"
_VALUE_LISTS = ("task.categories", "task.classes", "task.missing_values")


class Gap(str):
    """A gap's text, with a description of each item by its key. It is a string because ``decide`` takes strings."""

    __slots__ = ("items",)
    items: Mapping[str, str]

    @classmethod
    def of(cls, text: str, items: str | Mapping[str, str]) -> Self:
        """Return a gap with these items, or with the single item that has this key."""
        gap = cls(text)
        gap.items = {items: text} if isinstance(items, str) else items
        return gap


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Gaps:
    """Why a request needs an approval."""

    active: list[str]
    idle: list[str]
    """Gaps that concern only other requests of the study."""
    undeclared: tuple[row_selections.Selection, ...]


def find(policy: Policy, request: SiteRequest, dataset: Dataset) -> Gaps:
    """Return a request's gaps; raises ``RefusedError`` if the request is invalid."""
    active = [*of_code(policy, request), *_of_offer(policy, request, dataset), *of_intervals(policy, request)]
    active += of_masks(policy, request, dataset)
    of_analyses = _of_analyses(policy, request)
    undeclared = _undeclared(policy, request, dataset)
    if of_analyses and not _may_fit(request):  # evaluating a fitted model discloses none of the fit's sums
        return Gaps(active=active, idle=of_analyses, undeclared=undeclared)
    return Gaps(active=[*active, *of_analyses], idle=[], undeclared=undeclared)


def keys(policy: Policy, request: SiteRequest, dataset: Dataset) -> set[str]:
    """Return the key of each item that keeps a request from running. Raises as ``find``."""
    gaps = find(policy, request, dataset)
    return set(items([*gaps.active, *of_selections(gaps.undeclared, dataset)]))


def is_private(request: SiteRequest) -> bool:
    """Return whether the centre declares differential privacy for the request's run.

    Raises:
        RefusedError: If the declaration is invalid.
    """
    return _declared(request).epsilon is not None


def is_unmasked(request: SiteRequest) -> bool:
    """Return whether a review shows that the request's study can have unmasked results. Raises as ``is_private``."""
    if request.is_run_file:
        return not _declared(request).masked
    return app_masks.of_bundle(request.bundle) is not Masks.ALL


def of_masks(policy: Policy, request: SiteRequest, dataset: Dataset) -> list[str]:
    """Trust in the code does not cover unmasked results. There is no gap if no approval could let them leave."""
    if policy.secagg.allows_unmasked(is_approved=bool(dataset.allow.unmasked)) or not is_unmasked(request):
        return []
    if request.is_run_file:
        is_refused = policy.secagg.required or (policy.needs_noise and not is_private(request))
    else:  # the mod then refuses all but training
        is_refused = policy.secagg.required and app_masks.of_bundle(request.bundle) is Masks.TRAINING
    text = f'{UNMASKED_RESULTS}, which needs an approval or secagg.unmasked = "allow"'
    return [] if is_refused else [Gap.of(text, UNMASKED)]


def _declared(request: SiteRequest) -> MinimumProtection:
    try:
        return MinimumProtection.decode(request.study.protection)
    except ConfigError as err:
        raise RefusedError(f"the request is invalid: {err.message}") from err


def of_study(home: Home, policy: Policy, entry: store.Entry, dataset: Dataset) -> list[str]:
    """Return the gaps of the widest request that a stored study includes. Raises ``FLError`` if it is invalid."""
    scope = entry.scope
    bundle = b""
    if scope.app:
        with contextlib.suppress(OSError):
            bundle = store.bundle_path(home, scope.app).read_bytes()
    job = RunFileJob(request=CheckData().request(round=0, attempt=1, seed=0), task=dict(scope.settings), training={})
    request = SiteRequest(
        study=dataclasses.replace(entry.study, project=scope.project, protection=scope.protection),
        run_id=0,
        message_type="",
        app_digest=scope.app or entry.notes.app,
        bundle=bundle,
        is_run_file=scope.kind != "Flower app",
        is_builtin=scope.kind == "built-in task",
        asks_for_network=asked_by(bundle, is_run_file=scope.kind != "Flower app").network,
        # The runner has found these, and a command need not have its limits.
        lacks_loopback=LOOPBACK in entry.notes.gaps,
        confinement_obstacle="noted" if UNCONFINED in entry.notes.gaps else "",
        split=load(Holdout, scope.holdout or {}).as_split(),
        job=None if scope.kind == "Flower app" else job,
    )
    return [
        *_of_app(policy, request),
        *_of_base(policy, scope.base["digest"] if scope.base else ""),
        *of_confinement(policy, request),
        *_of_offer(policy, request, dataset),
        *of_intervals(policy, request),
        *of_masks(policy, request, dataset),
        *_of_analyses(policy, request),
        *of_selections(_undeclared(policy, request, dataset), dataset),
    ]


def items(gaps: Iterable[str]) -> dict[str, str]:
    """Return the description of each item by its key. A plain text from a caller of ``decide`` is one item."""
    found: dict[str, str] = {}
    for gap in gaps:
        found |= gap.items if isinstance(gap, Gap) else {_PLAIN + gap: gap}
    return found


def plain_texts(keys: Iterable[str]) -> list[str]:
    """Return the gaps among these keys that ``of_study`` cannot find again."""
    return [key.removeprefix(_PLAIN) for key in keys if key.startswith(_PLAIN)]


def of_selections(undeclared: Iterable[row_selections.Selection], dataset: Dataset) -> Iterator[str]:
    """Yield a gap for each undeclared selection."""
    for selection in undeclared:
        parts = {_key(part): f"{part.description}, which is not declared" for part in _divide(selection, dataset)}
        yield Gap.of(f"{selection.description}, which is not declared", parts)


def _divide(selection: row_selections.Selection, dataset: Dataset) -> list[row_selections.Selection]:
    """Divide a list into its undeclared values, because a run may drop some, and the owner may withdraw another."""
    key = "task.categories" if selection.key == "task.split_categories" else selection.key  # as in the scope
    if key not in _VALUE_LISTS:
        return [selection]
    rule = row_selections.SELECTING[key.removeprefix("task.")]
    parts = [row_selections.Selection(key, selection.column, [value]) for value in as_values(selection.value)]
    return [part for part in parts if not rule.is_declared(part, dataset.allow)] or [selection]


def _key(selection: row_selections.Selection) -> str:
    if selection.key == row_selections.HOLDOUT:  # the scope binds the holdout, of which a request may use a part
        return selection.key
    value = json.dumps([selection.column, selection.value], sort_keys=True, default=str)
    return f"{selection.key}:{hashlib.sha256(value.encode()).hexdigest()[:32]}"


def of_code(policy: Policy, request: SiteRequest) -> list[str]:
    """Return the gaps in the code and in a sent base model. The texts may leave the site."""
    base = sent_base.of_request(request)
    return [*_of_app(policy, request), *_of_base(policy, base.digest if base else ""), *of_confinement(policy, request)]


def of_confinement(policy: Policy, request: SiteRequest) -> list[str]:
    """Trust in the code covers neither the network nor the site's account."""
    gaps: list[str] = []
    if policy.apps.confinement == "off":
        return gaps
    remedy = "which needs an approval or apps.network = true"
    if request.asks_for_network and not policy.apps.network:
        gaps.append(Gap.of(f"the code asks for the network, {remedy}", NETWORK))
    if request.lacks_loopback and not policy.apps.network:
        text = f"the code's ranks need loopback, and without a network namespace they get the network, {remedy}"
        gaps.append(Gap.of(text, LOOPBACK))
    if request.confinement_obstacle and policy.apps.confinement == "required":
        text = 'this site cannot confine custom code, which then needs an approval or apps.confinement = "optional"'
        gaps.append(Gap.of(text, UNCONFINED))
    return gaps


def _of_base(policy: Policy, digest: str) -> list[str]:
    """Trust in the code does not cover a base model."""
    if not digest or policy.apps.sent_bases:
        return []
    return [Gap.of(f"the run sends the base model {digest}, which needs an approval or apps.sent_bases = true", "base")]


def _of_app(policy: Policy, request: SiteRequest) -> list[str]:
    gap = app_gap(policy, request.app_digest, is_builtin=request.is_builtin)
    if gap and bundle.is_signed(request, policy.apps.trusted_keys):  # only now, because this reads the whole bundle
        gap = app_gap(policy, request.app_digest, is_builtin=request.is_builtin, is_signed=True)
    return [Gap.of(gap, "code")] if gap else []


def _of_offer(policy: Policy, request: SiteRequest, dataset: Dataset) -> list[str]:
    gaps: list[str] = []
    project = request.study.project
    if not dataset.allows(project):
        gaps.append(Gap.of(f"the project {project or '(none)'} is not among the dataset's projects", "project"))
    columns = columns_of(request.job.task) if request.job else None
    if unlisted := dataset.access(policy).unlisted(columns or (), dataset.task):
        each = {f"column:{name}": f"the column {name} is not among the dataset's columns" for name in unlisted}
        gaps.append(Gap.of(f"the columns {', '.join(unlisted)} are not among the dataset's columns", each))
    return gaps


def of_intervals(policy: Policy, request: SiteRequest) -> list[str]:
    """The centre announces these sums with the run, so that the owner decides once. Without that, the task refuses."""
    can_be_approved = policy.data.intervals is None and not policy.needs_noise
    if not (request.study.intervals and request.job and can_be_approved):
        return []
    if request.study.intervals == FOR_AUROC:
        text = "the run asks for an AUROC, whose correction for data.min_cell needs data.intervals, which is not set"
        return [Gap.of(text, "intervals")] if policy.data.min_cell > 1 else []
    return [Gap.of("the run asks for confidence intervals, and data.intervals is not set", "intervals")]


def _of_analyses(policy: Policy, request: SiteRequest) -> list[str]:
    if not (request.job and analysis_kind(request)):
        return []
    unlisted = [kind for kind in kinds_in(request.job.task) if kind not in policy.analyses.allow]
    gaps: list[str] = [
        Gap.of(f"{kind} is not in analyses.allow; the centre would receive {DISCLOSES[kind]}", f"analysis:{kind}")
        for kind in unlisted
    ]
    is_by_site = any(table.get("by_site") for table in tables_of(request.job.task))
    if is_by_site and not policy.analyses.site_estimates:
        gaps.append(Gap.of(BY_SITE, "by_site"))
    return gaps


def _undeclared(policy: Policy, request: SiteRequest, dataset: Dataset) -> tuple[row_selections.Selection, ...]:
    """Return the selections that wait for the owner. The gate refuses a request without the declared protection."""
    if not request.job or row_selections.allows_any(policy):
        return ()
    try:
        found = row_selections.selections_of(request.job.task, request.split)
        access = dataset.access(policy)
        return row_selections.undeclared(found, policy, access, dataset.task, is_private=is_private(request))
    except ConfigError as err:
        raise RefusedError(f"the request is invalid: {err.message}") from err
    except (TypeError, ValueError, RecursionError, OverflowError) as err:
        raise RefusedError("the request's settings are malformed") from err


def analysis_kind(request: SiteRequest) -> str | None:
    """Return the kind of analysis that an approval would cover. Only its code shows whether a custom task is one."""
    name = request.job.task.get("name") if request.job and isinstance(request.job.task, dict) else None
    if name in registry.ANALYSES:
        return str(name)
    return CUSTOM if ":" in str(name) else None


def _may_fit(request: SiteRequest) -> bool:
    """Whether a request is a sum of a fit or the data check before it, unlike the requests of an evaluation."""
    assert request.job
    try:
        operation = operation_of(request.job.request)
        return isinstance(operation, CheckData) or is_fit_request(request.job.request, operation=operation)
    except (ConfigError, AttributeError, TypeError, ValueError):
        return True
