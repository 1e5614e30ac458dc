"""The keyword arguments that ``Client`` passes on to a route. A test compares them with the API's schema."""

from collections.abc import Mapping, Sequence
from typing import Any, TypedDict

from server.settings.submission import Submission


class SiteQuery(TypedDict, total=False):
    """``GET /sites``."""

    text: str
    state: str
    label: Sequence[str]
    limit: int
    after: str


class FacetQuery(TypedDict, total=False):
    """``GET /run-facets``."""

    state: str
    project: str
    text: str
    category: str
    tag: Sequence[str]


class RunQuery(FacetQuery, total=False):
    """``GET /runs``."""

    sort: str
    value: str
    order: str


class TimelineQuery(TypedDict, total=False):
    """``GET /runs/{name}/timeline``."""

    first: int
    last: int


class UsageQuery(TypedDict, total=False):
    """``GET /usage``."""

    by: str
    run: str
    site: str
    limit: int


class ModelQuery(TypedDict, total=False):
    """``GET /models``."""

    run: str
    project: str


class ModelFields(TypedDict, total=False):
    """``POST /models``."""

    config: Mapping[str, Any]
    threshold: float | None
    score_threshold: float | None
    preprocessing: Mapping[str, Any] | None
    project: str
    note: str
    beside: str | None
    upload: Mapping[str, str] | None


class AuditQuery(TypedDict, total=False):
    """``GET /audit``."""

    who: str
    action: str
    subject: str


class EventQuery(TypedDict, total=False):
    """``GET /events``."""

    run: str
    topic: Sequence[str]


class RetentionQuery(TypedDict, total=False):
    """``GET /retention``."""

    max_age_days: float | None
    keep_last: int | None
    model_max_age_days: float | None
    limit: int | None


class AppFields(Submission, total=False):
    """``POST /apps``, without the bundle."""

    app_config: Mapping[str, bool | int | float | str]
    dataset: str | None
    purpose: str | None
    idempotency_key: str | None


class RunFields(AppFields, total=False):
    """``POST /runs``."""

    file: str
    config: Mapping[str, Any] | None
    beside: str | None
    upload: Mapping[str, str] | None
    app: str | None


class ForecastFields(TypedDict, total=False):
    """``POST /forecasts``."""

    file: str
    config: Mapping[str, Any] | None
    project: str
    sites: Mapping[str, str]
    start_s: float
