"""Gets a run's initial model from its sites, if the run file names none. ``fl.workflows.training`` calls it.

One site sends the model of a built-in task, which depends only on the seed. Custom code may have built any tensor from
its site's records, so a masked run takes these steps, which ``fl.worker.initial_model`` answers:

1. The sites compare the names and shapes in a masked sum. One of them verifies that sum, and describes the model.
2. The sites compare their tensors in another (``fl.secagg.comparison``).
3. One of them verifies that sum, and sends the tensors that it proves identical at all of them.
4. Any other tensor starts as its masked mean.

In an unmasked run the same sites send their models, and the centre computes the same mean. Nothing is journaled before
the model is complete, so a resumed run begins again.
"""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import functools
import itertools
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

import numpy as np

from fl import seeding
from fl.aggregation import cohort
from fl.aggregation.aggregator import Aggregator
from fl.aggregation.exchange import Exchange, Window
from fl.aggregation.private import SET_MODEL, UNPROTECTED_MODEL
from fl.aggregation.transport import list_reasons
from fl.aggregation.waiting import time_limits
from fl.aggregation.waiting.reply_window import ReplyWindow
from fl.arrays import F32, ArrayFile, Arrays, Layout, LazyArrays
from fl.config import share_or_count
from fl.errors import RunError, TooFewSitesError
from fl.journal import spool
from fl.journal.event_log import load_config
from fl.protocol import operations
from fl.protocol.operations import DescribeModel, Initialise, Operation, SendIdentical
from fl.protocol.port import Reply
from fl.runfile import RunConfig
from fl.secagg.parameters import MIN_SITES
from fl.system.text import counted, join_names
from fl.tasks.weights import sent_base
from fl.tasks.weights.frozen import FrozenBase, base_of, local_names
from fl.tasks.weights.outline import SHAPES_HINT, Outline, without_digest
from fl.workflows import complete_model
from fl.workflows.retry import CohortPolicy
from fl.workflows.workflow import Runner

if TYPE_CHECKING:
    from fl.aggregation.credentials import Credentials
    from fl.aggregation.initial_sums import Comparison, InitialSums

T = TypeVar("T")

Store = Callable[[Arrays, object], tuple[Layout, str]]
"""Writes the initial model, given the names of its integer buffers; returns its layout and digest."""

PURPOSE = "initial parameters"
MAX_SITES = 50
"""A larger federation is sampled."""
MAX_BASE_CANDIDATES = 5
"""If this many sites each report a different frozen base of a built-in task, the run uses the last one."""
MAX_SHARED_BASE_BYTES = 1 << 20
"""A frozen base that differs between the sites is averaged up to this size. A larger one is a wrong pretrained file."""


@dataclasses.dataclass(frozen=True, slots=True)
class Created:
    """A stored initial model. The last two fields are those of ``ModelInitialised``."""

    layout: Layout
    digest: str
    source: str
    sites: tuple[str, ...] = ()


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class _Pooled:
    """A model of several sites. Its arrays are valid while the files that they came from are open."""

    arrays: Arrays
    integers: object
    sites: tuple[str, ...]
    averaged: Sequence[str]


@dataclasses.dataclass(frozen=True, slots=True)
class _Sent:
    """A site's unmasked model. Sites with the same model share a file."""

    layout: Layout
    path: Path
    integers: object


class _OutlinesDifferError(RunError):
    """The sites' models have no common names and shapes."""


class _BasesDifferError(Exception):
    """The sites have no common frozen base."""

    def __init__(self, size_bytes: int) -> None:
        self.is_small = size_bytes <= MAX_SHARED_BASE_BYTES


class InitialModel:
    """Asks the sites for the models that their task builds.

    Attributes:
        sites: The sites whose models count, for the replay of a run; empty to draw them.
    """

    def __init__(self, exchange: Exchange, config: RunConfig, credentials: Credentials | None) -> None:
        self.sites: Sequence[str] = ()
        self._exchange = exchange
        self._config = config
        self._seed = seeding.derive(config.run.seed, "initialise")
        self._aggregator = Aggregator(exchange, config, credentials)
        self._aggregator.label = "initialise"
        self._aggregator.terms = None
        self._protects = config.privacy.protects if config.privacy else ""
        self._is_custom = ":" in config.task["name"]
        self._odd_sites: dict[str, str] = {}
        """The sites with other shapes, or another frozen base, than all others."""

    def create(self, store: Store) -> Created:
        """Get the model, and store it.

        Raises:
            TooFewSitesError: If too few sites can build it.
            RunError: If the sites' models differ in a way that the run does not allow.
        """
        send_frozen = bool(self._config.run.send_frozen)
        if not (self._is_custom or self._is_compared):
            return self._from_one_site(store, send_frozen)
        if self._would_expose_site:
            raise RunError(UNPROTECTED_MODEL, hint=SET_MODEL, key="run.initial_model")
        try:
            return self._from_sites(store, send_frozen)
        except _BasesDifferError as err:
            is_small = err.is_small
        if is_small and self._is_custom and self._config.run.send_frozen is None:
            with contextlib.suppress(_BasesDifferError):  # the task assigns the roles itself
                return self._from_sites(store, send_frozen=True)
        raise RunError(
            "the frozen part of the model differs between the sites",
            hint="use the same files of the base model and the same libraries everywhere; if a frozen tensor is built "
            "from the data, make it a shared buffer, or set run.send_frozen = true",
        )

    def local_names(self) -> tuple[str, ...]:
        """Return the tensors that stay at the sites. The site also refuses a model that cannot train privately."""
        step = DescribeModel(protects=self._protects, only_local=True)
        _, (outline, _) = next(self._in_turn(step, _outline_in))
        return local_names(dict(outline.layout.entries)) if outline else ()

    def fetch_base(self, trained: Layout, first: str) -> None:
        """Store the frozen tensors for ``complete_model``. ``first`` is the site to ask first in an unmasked run."""
        names = dict(trained.entries)
        base = base_of(names)
        if base is None or local_names(names):  # without its local tensors a model is never complete
            return
        if self._would_expose_site:
            self._exchange.warn(complete_model.INCOMPLETE)
        elif self._is_compared:
            self._fetch_identical_base(base, trained)
        else:
            complete_model.fetch_base(self._exchange, base, trained, self._seed, self._deadline_s, first=first)

    @property
    def _is_compared(self) -> bool:
        """Whether the sites compare their models under masks. A built-in task's base may be part of a dataset."""
        task = self._config.task
        has_own_base = bool(task.get("base")) and not sent_base.digest_of(task)
        return bool(self._aggregator.masking) and (self._is_custom or (has_own_base and not self._protects))

    @property
    def _would_expose_site(self) -> bool:
        """Whether a deployed private run has no masks under which its sites could compare their models."""
        if not (self._is_custom and self._protects) or self._aggregator.masking:
            return False
        return load_config(self._exchange.journal.directory).get("simulation") is None

    @property
    def _deadline_s(self) -> float:
        return time_limits.untimed_deadline_s(self._config.round)

    def _from_one_site(self, store: Store, send_frozen: bool) -> Created:
        """With a frozen base, ask until two sites agree, so that a damaged base cannot exclude all other sites."""
        operation = Initialise(send_frozen=send_frozen, protects=self._protects)
        candidates: list[Created] = []
        for site, (layout, digest) in self._in_turn(operation, lambda reply: store(*_model_in(reply))):
            is_agreed = any(layout == candidate.layout for candidate in candidates)
            candidates.append(Created(layout, digest, f"site {site}"))
            if is_agreed or len(candidates) == MAX_BASE_CANDIDATES or not base_of(dict(layout.entries)):
                break
        return candidates[-1]

    def _from_sites(self, store: Store, send_frozen: bool) -> Created:
        with self._files() as stack:
            if self._is_compared:
                pooled = self._masked(DescribeModel(send_frozen=send_frozen, protects=self._protects), stack)
            else:
                pooled = self._unmasked(Initialise(send_frozen=send_frozen, protects=self._protects), stack)
            try:
                layout, digest = store(pooled.arrays, pooled.integers)
            except spool.UnusableError as err:
                raise RunError(f"the initial model cannot be used: {err.message}") from err
        source = f"site {pooled.sites[0]}"
        if pooled.averaged:
            source = f"{counted(len(pooled.sites), 'site')}, with their mean of {join_names(pooled.averaged, 3)}"
        matrices = {name for name, shape in layout.entries if len(shape) > 1}
        if len(matrices) > 1 and matrices.issubset(pooled.averaged):
            self._exchange.warn(
                "every weight matrix differs between the sites' initial models, and a mean of random weights is too "
                "small; seed the generator just before the model is built, or set run.initial_model"
            )
        return Created(layout, digest, source, pooled.sites)

    # ---- with secure aggregation ----

    @functools.cached_property
    def _sums(self) -> InitialSums:
        from fl.aggregation.initial_sums import InitialSums  # imports cryptography

        return InitialSums(self._aggregator, self._config)

    def _masked(self, build: DescribeModel, stack: contextlib.ExitStack, trained: Collection[str] = ()) -> _Pooled:
        """Return the sites' model. For a base, the tensors in ``trained`` that differ are zeros instead of a mean."""
        _, (unproved, _) = next(self._in_turn(build, _outline_in))  # which also waits until a site can build the model
        if build.base and unproved and not unproved.names:  # the task assigns the roles itself
            return _Pooled(arrays={}, integers=None, sites=(), averaged=())

        def attempt(online: Sequence[str]) -> _Pooled:
            excluded = dict(self._odd_sites)
            outline, integers = self._common_outline(build, online, excluded)
            sites, arrays = self._identical(build, outline, online, excluded, stack)
            with_digest = {without_digest(name): name for name in arrays}
            entries = [(with_digest.get(name, name), shape) for name, shape in outline.layout.entries]
            differing = Layout(tuple((name, shape) for name, shape in entries if name not in arrays and all(shape)))
            averaged = [name for name, _ in differing.entries if name not in trained]
            if averaged and build.base:
                raise _BasesDifferError(differing.size_bytes)
            if averaged:
                self._check_averaging(averaged)
                means, sites = self._sums.mean(build, differing, sites, excluded)
                arrays |= {name: _rounded(name, mean, integers, len(sites)) for name, mean in means.items()}
            arrays = {name: arrays[name] if name in arrays else np.zeros(shape, np.float32) for name, shape in entries}
            return _Pooled(arrays=arrays, integers=integers, sites=sites, averaged=averaged)

        runner = Runner(self._aggregator, "initial model")
        hint = "the journal records each site's error; a run with run.initial_model needs no comparison"
        return runner.retry("comparing the sites' initial models", self._online, attempt, await_hours=False, hint=hint)

    def _common_outline(
        self, build: DescribeModel, online: Sequence[str], excluded: dict[str, str]
    ) -> tuple[Outline, object]:
        """Return the names and shapes that all sites have, and the names of the integer buffers.

        Raises:
            RunError: If they differ.
        """
        while True:
            sender, compared = self._compare(build, None, online, excluded)
            for reply in self._aggregator.ask(dataclasses.replace(build, proof=compared.sums[0]), [sender], excluded):
                try:
                    outline, integers = _outline_in(reply)
                except spool.UnusableError as err:
                    self._aggregator.exclude(reply, err.failure, excluded)
                    continue
                if outline is None:
                    raise _OutlinesDifferError("the sites' models have different tensors or shapes", hint=SHAPES_HINT)
                return outline, integers
            excluded.setdefault(sender, "did not describe the model")

    def _identical(
        self,
        build: DescribeModel,
        outline: Outline,
        online: Sequence[str],
        excluded: dict[str, str],
        stack: contextlib.ExitStack,
    ) -> tuple[tuple[str, ...], dict[str, F32]]:
        """Return the sites that were compared, and their identical arrays, including the entry of a frozen base."""
        while True:
            sender, compared = self._compare(build, outline, online, excluded)
            for reply in self._aggregator.ask(build.as_step(SendIdentical, sums=compared.sums), [sender], excluded):
                try:
                    return compared.sites, self._identical_in(reply, outline, stack)
                except spool.UnusableError as err:
                    self._aggregator.exclude(reply, err.failure, excluded)
            excluded.setdefault(sender, "did not send the identical tensors")

    def _compare(
        self, build: DescribeModel, outline: Outline | None, online: Sequence[str], excluded: dict[str, str]
    ) -> tuple[str, Comparison]:
        """Compare the models, or without ``outline`` their outlines, and leave out a site that alone differs."""
        compare = functools.partial(self._sums.compare, build, outline, excluded=excluded)
        while True:
            sender, compared = self._sums.repeat(compare, lambda: self._cohort(online, excluded), excluded)
            if not compared.odd_site:
                return sender, compared
            reason = "has another frozen base" if outline else "has a model with other tensors or shapes"
            self._odd_sites[compared.odd_site] = excluded[compared.odd_site] = reason

    def _identical_in(self, reply: Reply, outline: Outline, stack: contextlib.ExitStack) -> dict[str, F32]:
        arrays: dict[str, F32] = {}
        if reply.arrays:
            if not set(Layout.of(reply.arrays).entries) <= set(outline.layout.entries):
                raise spool.UnusableError("wrong_shape", "it has sent a tensor that the model lacks")
            path = self._path(reply.site)
            spool.spool(path, reply.arrays, None, durable=False)
            arrays = stack.enter_context(ArrayFile(path)).arrays()
        if base := base_of(outline.names):
            entry = str(reply.report.get(operations.BASE_ENTRY, ""))
            if without_digest(entry) != base.entry:
                raise _BasesDifferError(base.size_bytes)
            arrays[entry] = np.empty(0, np.float32)
        return arrays

    def _fetch_identical_base(self, base: FrozenBase, trained: Layout) -> None:
        shapes = {name: shape for name, shape in trained.entries if name != base.entry}
        try:
            with self._files() as stack:
                arrays = self._masked(DescribeModel(base=base.entry), stack, shapes).arrays
                if arrays:
                    complete_model.store_base(self._exchange.journal, arrays, base, trained)
        except (TooFewSitesError, _OutlinesDifferError, _BasesDifferError, spool.UnusableError):
            self._exchange.warn(complete_model.INCOMPLETE)

    # ---- without secure aggregation ----

    def _unmasked(self, operation: Initialise, stack: contextlib.ExitStack) -> _Pooled:
        sent = self._collect(operation)
        first = next(iter(sent.values()))
        outline = Outline.of(first.layout).digest
        sites = sorted(site for site in sent if Outline.of(sent[site].layout).digest == outline)
        sites = _with_common_base({site: sent[site].layout for site in sites})
        paths = [sent[site].path for site in sites]
        models = {path: stack.enter_context(ArrayFile(path)).arrays() for path in dict.fromkeys(paths)}
        model, *others = models.values()
        averaged = [name for name in model if not all(_is_same(model[name], other[name]) for other in others)]
        self._check_averaging(averaged)

        def tensor(name: str) -> F32:
            if name not in averaged:
                return model[name]
            total = np.zeros(model[name].shape, np.float64)
            for path in paths:  # in the order of the sites, so that the result does not depend on that of the replies
                total += models[path][name]
            return _rounded(name, np.asarray(total / len(paths), np.float32), first.integers, len(paths))

        arrays = LazyArrays(sent[sites[0]].layout, tensor)
        return _Pooled(arrays=arrays, integers=first.integers, sites=tuple(sites), averaged=averaged)

    def _collect(self, operation: Initialise) -> dict[str, _Sent]:
        """Return the model of the first site that builds one, and then those of the others that answer."""
        paths: dict[str, Path] = {}

        def keep(reply: Reply) -> _Sent:
            arrays, integers = _model_in(reply)
            path = self._path(reply.site)
            layout, digest = spool.spool(path, arrays, None, durable=False)
            if paths.setdefault(digest, path) != path:
                path.unlink()
            return _Sent(layout, paths[digest], integers)

        refused: set[str] = set()
        first, model = next(self._in_turn(operation, keep, refused))
        sent = {first: model}
        others = [site for site in self._cohort(self._online(), refused) if site != first]
        self._aggregator.is_optional = True  # a site that fails here fails in round 1 too
        for reply in self._aggregator.ask(operation, others, {}):
            with contextlib.suppress(spool.UnusableError):
                sent[reply.site] = keep(reply)
        return sent

    # ---- for both ----

    def _check_averaging(self, names: Sequence[str]) -> None:
        if names and self._protects:
            raise RunError(
                f"the sites' initial models differ in {join_names(names, 3)}, and [privacy] would not cover their mean",
                hint=f"build the model without the data, or {SET_MODEL}",
                key="run.initial_model",
            )

    def _online(self) -> Sequence[str]:
        masking = self._aggregator.masking
        if masking is None or not self._is_compared:
            return self._exchange.await_sites(PURPOSE)  # possibly millions
        from fl.aggregation.masking import NOT_IN_ROSTER

        def unknown(sites: Sequence[str]) -> Mapping[str, str]:
            return dict.fromkeys(set(sites) - masking.roster(), NOT_IN_ROSTER)

        return self._exchange.await_sites(PURPOSE, without=unknown)

    def _cohort(self, online: Sequence[str], without: Collection[str]) -> Sequence[str]:
        """Return the sites whose models count: as many as train in a round, within the limits."""
        if self.sites:
            return [site for site in self.sites if site not in without]
        size = min(MAX_SITES, max(MIN_SITES, share_or_count(self._config.round.cohort, len(online))))
        others = [site for site in online if site not in without] if without else online
        return cohort.draw(others, size, seed=seeding.derive(self._seed, "cohort"))

    def _in_turn(
        self, operation: Operation, use: Callable[[Reply], T], refused: set[str] | None = None
    ) -> Iterator[tuple[str, T]]:
        """Ask one site after another, and yield what ``use`` makes of each usable reply. Only the first is waited for.

        Raises:
            TooFewSitesError: If there is none.
        """
        exchange = self._exchange
        asked = set() if refused is None else refused
        window_wait = exchange.training_window_timeout()
        num_attempts = 0

        def answers() -> Iterator[tuple[str, T]]:
            request = operation.request(round=0, attempt=num_attempts, seed=self._seed)
            while True:
                online = self._online()
                candidates = self._cohort(online, asked) if self._is_custom else online
                if (site := next((site for site in candidates if site not in asked), None)) is None:
                    return
                exchange.sites.ask([site], request, None)
                for reply, waited_s in ReplyWindow(exchange, self._deadline_s).replies(request, {site}):
                    if (result := exchange.process_reply(reply, waited_s, use)) is not None:
                        yield site, result
                is_postponed = site in exchange.closed() and window_wait.left_s  # ``_online`` then waits for it
                if not (is_postponed or site in exchange.outages.lacking_room):
                    asked.add(site)

        def attempt(_online: Sequence[str]) -> Iterator[tuple[str, T]]:
            nonlocal num_attempts
            num_attempts += 1
            asked.difference_update([site for site in asked if not exchange.has_refused(site)])
            found = answers()
            if (first := next(found, None)) is None:
                reasons = list_reasons(exchange.journal.state.never_trained)
                cause = exchange.cause_of_lack(exchange.journal.state.never_trained)
                raise TooFewSitesError(f"no site could create the initial parameters{reasons}", cause=cause)
            return itertools.chain([first], found)

        def is_excused(sites: Sequence[str], max_wait: Window) -> bool:
            return exchange.await_hours(PURPOSE, sites, max_wait) or exchange.is_outage(sites)

        def on_failure(_sites: Sequence[str], err: TooFewSitesError, failures: int) -> None:
            if failures >= exchange.config.attempts:
                raise TooFewSitesError(err.message, hint="the journal records each site's error", cause=err.cause)

        return CohortPolicy(self._online, is_excused, on_failure).retry(exchange, attempt)

    @contextlib.contextmanager
    def _files(self) -> Iterator[contextlib.ExitStack]:
        """Yield a stack for the sites' files, which are deleted afterwards."""
        journal = self._exchange.journal
        (journal.directory / spool.SUMS).mkdir(mode=0o700, exist_ok=True)
        with contextlib.ExitStack() as stack:
            stack.callback(spool.discard_sums, journal)
            yield stack

    def _path(self, site: str) -> Path:
        return self._exchange.journal.directory / spool.SUMS / f"initial-{site}.safetensors"


def _model_in(reply: Reply) -> tuple[Arrays, object]:
    return reply.arrays or {}, reply.report.get(operations.INTEGERS)


def _outline_in(reply: Reply) -> tuple[Outline | None, object]:
    entries = reply.report.get(operations.OUTLINE)
    try:
        return None if entries is None else Outline.decode(entries), reply.report.get(operations.INTEGERS)
    except (TypeError, ValueError, OverflowError) as err:
        raise spool.UnusableError("malformed", f"the model's names and shapes are invalid: {err}"[:256]) from err


def _with_common_base(layouts: Mapping[str, Layout]) -> list[str]:
    """Return the sites that have the run's frozen base. A small one must be common to as many as under masks."""
    bases = {site: base_of(dict(layout.entries)) for site, layout in layouts.items()}
    [(base, count)] = collections.Counter(bases.values()).most_common(1)
    if base and count < len(bases):
        needed = max(MIN_SITES, len(bases) - 1) if base.size_bytes <= MAX_SHARED_BASE_BYTES else 2
        if count < needed:
            raise _BasesDifferError(base.size_bytes)
    return [site for site in bases if bases[site] == base]


def _is_same(one: F32, other: F32) -> bool:
    return bool(np.array_equal(one.view(np.uint32), other.view(np.uint32)))


def _rounded(name: str, mean: F32, integers: object, num_sites: int) -> F32:
    """Round an integer buffer's mean. Its total is rounded first, so that masks cannot decide a tie."""
    if not (isinstance(integers, list) and name in integers):
        return mean
    return np.asarray(np.rint(np.rint(mean.astype(np.float64) * num_sites) / num_sites), np.float32)
