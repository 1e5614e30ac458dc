"""Adapters for the removed interfaces of ``fl`` and ``simulations`` that ``deprecated.txt`` lists.

A docstring that ends with "Use ``name``." gives the replacement for the warning. The adapter of an earlier signature
receives the current function, and then the caller's arguments.
"""

from __future__ import annotations

import dataclasses
import datetime
import importlib
import itertools
import logging
import math
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from fl import console
from fl.aggregation import private
from fl.aggregation.aggregator import Sum
from fl.arrays import F64, I64, Arrays
from fl.config._fields import field_values
from fl.config.toml import read_toml
from fl.data.tables import Table, days, open_table, rules
from fl.errors import ConfigError, RefusedError, TaskError
from fl.policy import request_checks
from fl.policy._tolerance import SIGNED_BLANK, UNKNOWN_TABLE, in_task, outside
from fl.policy.loader import Policy, _keys_after
from fl.protocol.operations import PRIVACY
from fl.protocol.port import Reply, Request
from fl.queries.base import Query
from fl.queries.legacy import BUCKETS_PER_SIGN, GROWTH, SMALLEST
from fl.queries.readiness import Readiness
from fl.runfile import RunConfig
from fl.secagg.policy import SitePolicy
from fl.updates import LocalUpdate
from fl.worker import worker
from fl.worker.compute import DATA_MISMATCH
from fl.worker.job import Job
from fl.worker.privacy import PrivateSite, _privacy_table, charge_for
from fl.worker.secagg import SecureSite
from fl.workflows.analytics import Analytics, Participation
from fl.workflows.workflow import Result, Workflow

SUFFIXES = (".csv", ".parquet")
log = logging.getLogger("fl")


def read(path: Path, columns: Sequence[str], *, separator: str = ",") -> Any:
    """Some columns of a table, as a ``pyarrow.Table``; those of a CSV file as texts, empty ones as nulls.

    Use ``fl.data.tables.open_table``.
    """
    import pyarrow as pa
    from pyarrow import compute

    table = open_table(path, columns, separator=separator)
    found = {column: table.texts(column) for column in columns}
    for column, values in found.items():
        if pa.types.is_string(values.type):
            found[column] = compute.if_else(compute.equal(values, ""), pa.scalar(None, pa.string()), values)
    return pa.table(found)


def numbers(table: Any, column: str, path: Path) -> F64:
    """A column of a ``pyarrow.Table`` as numbers; NaN where one is missing. Use ``fl.data.tables.Table.numbers``."""
    return _alone(table, column, path).numbers(column)


def codes(table: Any, column: str, classes: Sequence[str], path: Path) -> I64:
    """A column of class names as their places in ``classes``. Use ``fl.data.tables.Table.codes``."""
    return _alone(table, column, path).codes(column, classes)


def empty(path: Path, column: str, row: int, *, hint: str | None = None) -> TaskError:
    """The error that a value is missing where there must be one; rows are counted from 1."""
    words = f"column {column} is empty in row {row}"
    return TaskError(f"{path}: {words}", hint=hint, public=f"{words}; {hint}" if hint else words)


class AnalysisTable(console.Table):
    """A table whose name is its first argument. Use ``fl.console.Table``."""

    def __init__(
        self, name: str, columns: Any, rows: Any, text_columns: frozenset[int] = frozenset({0}), note: str = ""
    ) -> None:
        super().__init__(columns, rows, name=name, text_columns=text_columns, note=note)


def _alone(table: Any, column: str, path: Path) -> Table:
    return Table(path, {column: table.column(column)}, numbers=[column], keeps_empty=True)


def days_since(text: str, day: datetime.date, order: days.Order | None) -> float:
    """Days from ``day`` to a date; infinite if the text is no date. Use ``fl.data.tables.days.parse``."""
    parsed = days.parse(text, order).day
    return math.inf if math.isnan(parsed) else parsed - (day - days.EPOCH).days


def grey(values: Any, low: float, high: float) -> Any:
    """A greyscale image with ``low`` as black and ``high`` as white. Use ``fl.data.images.pixels.Raster``."""
    from PIL import Image

    scaled = (np.nan_to_num(values.astype(np.float32), nan=low) - low) * (255 / (high - low))
    return Image.fromarray(np.rint(scaled.clip(0, 255)).astype(np.uint8))


def check_privacy(config: RunConfig) -> None:
    """Refuse settings that conflict with ``[privacy]``, as the constructor does. Use ``fl.RunConfig``."""
    dataclasses.replace(config)


def readiness(task: Any, site: Any, floors: Any) -> dict[str, Any]:
    """Whether a site's data is usable, without counts or rows. Use ``fl.queries.readiness.Readiness``."""
    report = Readiness(with_numbers=False).answer(task, site, floors)
    return {"columns": report["columns"]} | {
        key: [DATA_MISMATCH] * bool(report[key]) for key in ("unreadable", "refused")
    }


def bucket_counts(values_N: F64) -> I64:
    """The histogram of version 1 queries. Use ``fl.queries.log_histogram.LogGrid``."""
    size_N = np.abs(values_N)
    with np.errstate(divide="ignore"):
        steps_N = np.floor(np.log(size_N / SMALLEST) / math.log(GROWTH))
    place_N = np.where(size_N < SMALLEST, 0, 1 + np.clip(steps_N, 0, BUCKETS_PER_SIGN - 1)) * np.sign(values_N)
    return np.bincount(BUCKETS_PER_SIGN + place_N.astype(np.int64), minlength=2 * BUCKETS_PER_SIGN + 1).astype(np.int64)


def bucket_middles() -> F64:
    """The value that each bucket of ``bucket_counts`` stands for. Use ``fl.queries.log_histogram.LogGrid``."""
    positive = SMALLEST * GROWTH ** np.arange(BUCKETS_PER_SIGN) * 1.015
    return np.concatenate([-positive[::-1], [0.0], positive])


def bucket_quantiles(counts_B: I64, shares: Sequence[float]) -> list[float]:
    """Quantiles of a result of ``bucket_counts``; NaN if it is empty. Use ``fl.queries.log_histogram.LogGrid``."""
    if not counts_B.any():
        return [math.nan] * len(shares)
    ranks = np.asarray(shares) * (counts_B.sum() - 1)
    low, high = (bucket_middles()[np.searchsorted(np.cumsum(counts_B), f(ranks), "right")] for f in (np.floor, np.ceil))
    return [float(value) for value in low + (high - low) * (ranks % 1)]


def has_hooks(module: Any) -> bool:
    """Whether a ``torch.nn.Module`` has forward or backward hooks."""
    return any((module._forward_hooks, module._forward_pre_hooks, module._backward_hooks))


def do_nothing() -> None:
    """Replaces set-up functions that are no longer needed, such as SuperLink patches that only affected speed."""


def is_legacy(server_app: object, client_app: object) -> bool:
    """Whether either app uses ``server_fn``, ``client_fn`` or a strategy of Flower's legacy API."""
    return vars(server_app)["_main"] is None or vars(client_app)["_call"] is not None


def refuse_deprecated(app: object) -> None:
    """Does nothing, because the simulator runs Flower's legacy API."""


def deprecated_use(path: Path) -> None:
    """Finds nothing, because the simulator runs Flower's legacy API."""


@dataclasses.dataclass(frozen=True, slots=True)
class Use:
    """An import of Flower's legacy API, which the simulator used to refuse."""

    path: Path
    line: int
    name: str
    package: str


class Shelf:
    """A run's directory at the gateway.

    Use ``fl.flower.files.ServerBlobStore``.
    """

    def __init__(self, line: Any, run_id: int) -> None:
        from fl.flower.files import ServerBlobStore

        self._gateway, self._run, self._store = line, str(run_id), ServerBlobStore()
        self.place: Path | None = None

    def takers(self, nodes: Collection[int]) -> Collection[int]:
        """Return those of ``nodes`` that support file transfer."""
        self.place, supports_files = self._gateway.files()
        return [node for node in nodes if supports_files.get(node)]

    def offer(self, model: Any, in_use: Collection[str], digest: str = "") -> str:
        """Publish a model for download, and return its digest."""
        assert self.place is not None
        return self._store.offer(self.place / self._run, model, in_use, digest)

    def find(self, message_id: str, digest: str) -> Path | None:
        """Return the attachment of the reply to a message, if it has been received."""
        from fl.link.files import DIGEST

        path = self.place / self._run / f"{message_id}.{digest}" if self.place and DIGEST.fullmatch(digest) else None
        return path if path and path.exists() else None

    def close(self) -> None:
        """Remove the run's files."""
        self._store.close()


def _forwarded(part: str, name: str) -> property:
    """A property that reads and writes ``self.part.name``."""
    return property(
        lambda self: getattr(getattr(self, part), name),
        lambda self, value: setattr(getattr(self, part), name, value),
        doc=f"Use ``{part}.{name}``.",
    )


_credentials = _forwarded("masking", "credentials")


class _Capabilities(dict[str, frozenset[str]]):
    """Has none for a site that the caller marked as ready. ``dataclasses.asdict`` cannot copy a ``defaultdict``."""

    def __missing__(self, site: str) -> frozenset[str]:
        return frozenset()


@dataclasses.dataclass
class Answers(Participation):
    """Also holds each site's answer and the receipt of the last sum. Use ``fl.workflows.analytics.Participation``."""

    each: dict[str, I64] = dataclasses.field(default_factory=dict)
    receipt: bytes = b""
    capabilities: dict[str, frozenset[str]] = dataclasses.field(default_factory=_Capabilities, kw_only=True)


class Measuring(Analytics):
    """Use ``fl.workflows.analytics.Analytics``."""

    quorum, terms = _forwarded("aggregator", "quorum"), _forwarded("aggregator", "terms")

    def await_one(self) -> None:
        """Wait until a site is online."""
        self.runner.await_sites()

    def ask(self, question: Query, answers: Participation, model: Path | None = None) -> I64:
        """Return the sum of the ready sites' answers."""
        total = self.aggregator.sum(question, sorted(answers.ready), model, answers.without)
        _record_sum(total, answers)
        return total.vector_P

    def run(self, workflow: Workflow[Any], answers: Participation) -> Result:
        """Run a workflow, and keep its last sum in ``answers``."""
        result = super().run(workflow, answers)
        _record_sum(result.basis, answers)
        return result


def _record_sum(total: Sum, answers: Participation) -> None:
    answers.sites, answers.without = total.survivors, total.excluded
    if isinstance(answers, Answers):
        answers.each, answers.receipt = total.per_site, total.receipt


def _authorise(
    site: PrivateSite, request: Request, arrays: Arrays | None, secure: SecureSite | None
) -> tuple[worker.Worker, Job, request_checks.Rule]:
    """Enter the request pipeline with a private site's terms and ledger, so that the owner's policy applies."""
    pipeline = worker.Worker(site.task, site.training, site.site, secure, home=site.ledger.path.parent)
    options = {**request.options, PRIVACY: private.option(site.terms, site.run)}
    job = pipeline._decode(dataclasses.replace(request, options=options), arrays, None)
    assert job.private
    job.private = dataclasses.replace(site, site=job.private.site)
    return pipeline, job, request_checks.authorise(job)


def _private_answer(
    self: PrivateSite, request: Request, arrays: Arrays | None, payload: bytes, secure: SecureSite | None
) -> Reply:
    """Use ``fl.worker.worker.Worker.answer``."""
    pipeline, job, rule = _authorise(self, request, arrays, secure)
    if job.is_masked:
        return pipeline._mask(job, rule, payload)
    return worker._unmasked_reply(job, pipeline._release(job, rule))


def _private_in_clear(self: PrivateSite, request: Request, arrays: Arrays | None) -> Reply:
    """Use ``fl.worker.worker.Worker.answer``."""
    return _private_answer(self, request, arrays, b"", None)


def _private_masked(self: PrivateSite, request: Request, arrays: Arrays | None) -> LocalUpdate:
    """The charged sum, which the caller must noise and mask. Use ``fl.worker.worker.Worker.answer``."""
    request = dataclasses.replace(request, phase="secagg", stage="mask")
    pipeline, job, rule = _authorise(self, request, arrays, SecureSite(self.ledger.path.parent, {}))
    return worker._as_update(pipeline._release(job, rule))


def _private_check(self: PrivateSite, request: Request) -> None:
    """Use ``fl.privacy.ledger.Ledger.check``."""
    self.ledger.check(charge_for(self.terms, self.run, request, b""))


def _read_dicom(current: Callable[..., Any], path: Path, window: tuple[float, ...] | None) -> Any:
    from PIL import Image

    scan = current(path, None, use_own_window=not window)
    if not isinstance(scan, np.ndarray):
        is_grey = scan.values_HWC.shape[2] == 1
        levels = scan.levels(window or None, path)[..., 0] if is_grey else scan.levels(None, path)
        # The earlier reader rounded before it inverted.
        scan = (255 - np.rint(255 - levels) if scan.is_inverted else np.rint(levels)).astype(np.uint8)
    return Image.fromarray(scan)


def _read_table(
    current: Callable[[Path, rules.Request], Table],
    path: Path,
    columns: Sequence[str],
    *,
    numbers: Sequence[str],
    decimal: Any,
    separator: str = ",",
    words: Sequence[str] = (),
) -> Table:
    request = rules.Request(
        columns=columns, numbers=numbers, separator=separator, decimal=decimal, words=words, header=None, rules={}
    )
    return current(path, request)


def _create_strategy(current: Callable[..., Any], name: str, arguments: Mapping[str, Any]) -> Any:
    module_name, _, class_name = name.partition(":")
    try:
        module = importlib.import_module(module_name)
    except ImportError as err:
        raise ConfigError(f"strategy.name: cannot import {module_name}: {err}") from err
    return current(module, class_name, arguments)


def _link_mail(
    current: Callable[..., None], self: Any, message_id: str, run_id: int, node_id: int, head: bytes
) -> None:
    current(self, message_id, run_id, node_id, _from_head(head, "expires_s", math.inf), head)


def _gateway_mail(
    current: Callable[..., None], self: Any, message_id: str, run_id: int, expires_s: float, head: bytes
) -> None:
    current(self, message_id, run_id, _from_head(head, "node_id", 0), expires_s, head)


def _from_head(head: bytes, field: str, default: float) -> float:
    from fl.flower.wire.heads import pending_message

    try:
        return getattr(pending_message(head), field, default)
    except RefusedError:
        return default


def _cached_examples(current: Callable[..., Any], self: Any, site: Any) -> Any:
    return current(self, site, round_seed=0)


def _read_policy(path: Path) -> dict[str, Any]:
    """Use ``fl.policy.loader.Policy.from_file``."""
    Policy.from_file(path, tolerates=outside("version", UNKNOWN_TABLE, SIGNED_BLANK))
    return read_toml(path)


def _refuses_unprotected(policy: Policy) -> bool:
    """Use ``fl.policy.loader.Policy.needs_noise``."""
    return policy.needs_noise


def _table_loader(function: Callable[..., object]) -> object:
    function.__doc__ = "Use ``fl.policy.loader.Policy``."
    return classmethod(function)


def _secagg_table(cls: type[SitePolicy], tables: Mapping[str, Any]) -> SitePolicy:
    found = Policy.from_tables(tables, tolerates=outside("secagg"))
    return dataclasses.replace(cls(**field_values(found.secagg)), privacy_required=found.requires_noise)


@_table_loader
def _data_from_file(cls: type, path: Path) -> object:
    return cls(**field_values(Policy.from_file(path, tolerates=outside("data")).data))


@_table_loader
def _privacy_from_tables(cls: type, tables: Mapping[str, Any]) -> object:
    found = Policy.from_tables(tables, tolerates=outside("version", "privacy"))
    return cls(**field_values(found.with_aliases().privacy))


_secagg_from_tables = _table_loader(_secagg_table)
_secagg_from_file = _table_loader(lambda cls, path: _secagg_table(cls, _read_policy(path)))
_privacy_from_file = _table_loader(lambda cls, path: cls(**field_values(_privacy_table(path))))

_VERSION_2_KEYS = {
    table: tuple(key for _, key, _ in keys) for table, keys in itertools.groupby(_keys_after(1), lambda key: key[0])
}
_VERSION_2_RESTRICTIONS = tuple(key for key in _VERSION_2_KEYS["data"] if not in_task(f"data.{key}"))
