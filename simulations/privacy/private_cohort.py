"""Differentially private rounds for ``simulate``.

Noise is derived from the run's seed, so runs are reproducible but give no privacy against anyone who knows the seed.
``seeded_worker`` runs a deployed site's code, with its privacy ledger and masks. ``BatchedCohort`` is a fast path to a
sum with the same distribution: the records of all replying sites form one batch, and their noise is drawn once. It also
acts as the server that adds the noise in ``central`` mode.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch.utils.data import ConcatDataset, TensorDataset

from fl import disclosure, seeding
from fl.aggregation.overrides import site_options
from fl.aggregation.plain import Collected
from fl.aggregation.waiting import site_times
from fl.aggregation.waiting.reply_window import ReplyWindow
from fl.arrays import Arrays
from fl.data import data_warnings
from fl.errors import ConfigError, RunError, TaskError, TooFewSitesError
from fl.journal import checkpoint, events, spool
from fl.journal.checkpoint import BlockAggregator
from fl.metrics import weighted_mean
from fl.protocol import private_sum
from fl.protocol.operations import Train
from fl.protocol.port import Failure, Reply, Request
from fl.protocol.tags import Tag, has_tag
from fl.runfile import RunConfig
from fl.secagg.noised import noisy_sites
from fl.secagg.parameters import thresholds
from fl.tasks.base import Site, Task
from fl.tasks.data.loading import loaders
from fl.tasks.interface.site import use_site
from fl.tasks.interface.training import TrainingConfig
from fl.tasks.per_example.records import Records
from fl.tasks.per_example.sums import clipped_update
from fl.tasks.trainer.selection import trainer_of
from fl.tasks.user_code.snapshots.walk import Snapshot
from fl.updates import LocalUpdate
from fl.worker import privacy, site_state
from fl.worker.compute import training_config_for
from fl.workflows.training import Engine
from simulations.engine import isolation
from simulations.engine.task_errors import COUNTS_AS_ZERO, describe, unredacted
from simulations.engine.work import Model, ReplyWithState, SimulatedJob
from simulations.scenario import Scenario
from simulations.world.attacks import PoisonedTask
from simulations.world.port import World
from simulations.world.simulated import SITE_CACHE_SIZE


def is_one_batch(scenario: Scenario, aggregator: BlockAggregator, *, is_timed: bool, exact: bool) -> bool:
    """Return whether a private run can use the fast path: nothing may depend on single sites or protocol stages.

    Raises:
        ConfigError: If something needs single updates in ``central`` mode, which has only the fast path.
    """
    config = scenario.config
    assert config.privacy
    needs_updates = [f"hostile.kind {attack.kind}" for attack in scenario.hostile if attack.changes_update]
    needs_updates += [f"strategy {config.strategy['name']}"] * (aggregator.needs != "mean")
    if config.privacy.mode != "central":
        by_site = exact or scenario.engine.mode == "sequential" or config.journal.keep_updates
        return not (needs_updates or is_timed or by_site or config.kind.is_query or config.round.over_selection)
    if needs_updates:
        raise ConfigError(
            f'{needs_updates[0]} needs individual updates, but privacy.mode "central" adds noise to their sum',
            hint='mode = "local"',
        )
    return True


class BatchedCohort:
    """Computes a private round as one sum (``Collector``). As an ``Executor``, it only checks the sites' data."""

    name, chunk = "one batch", 256

    def __init__(self, engine: Engine, task: Callable[[], Task], world: World, *, noise: bool = True) -> None:
        self._noise = noise
        assert engine.terms
        self._engine, self._task, self._world, self._terms = engine, task, world, engine.terms
        self._config: RunConfig = engine.config
        self._cached_read = functools.lru_cache(SITE_CACHE_SIZE)(self._read)
        self._cached_round = 0
        self._is_built_in = ":" not in self._config.task["name"]
        wrapped = task()
        own_task = wrapped.inner if isinstance(wrapped, PoisonedTask) else wrapped
        self._used_names = Snapshot(own_task, "task", copies_bytes=0).names

    def execute(self, jobs: Sequence[SimulatedJob], model: Model | None) -> Iterator[Reply]:
        """See ``Executor``. A site whose data cannot be read replies with a failure."""
        for job in jobs:
            failure, error = None, None
            try:
                if self._terms.protects == "site":
                    with self._at_site(job.site.id, job.request.round) as site:
                        if trainer_of(self._task()).stated_count(site) is None:
                            loaders.read(self._task(), site)
                else:
                    self._records(job.site.id, job.request.round)
            except Exception as err:  # a user's task may raise anything
                error = describe(err, job.site)
                failure = Failure(code="task_failed", reason=str(error.public), cause=disclosure.public_cause(err))
            yield ReplyWithState(site=job.site.id, request=job.request, failure=failure, error=error)

    def close(self) -> None:
        """Do nothing; this executor holds no resources."""

    def left_out(self, number: int, sites: Sequence[str]) -> Mapping[str, str]:
        """Return no exclusions."""
        return {}

    def __call__(self, opened: events.RoundOpened, *, resumed: bool) -> Collected:
        """See ``Collector``."""
        engine, because = self._engine, "the sites had answered, or their time was over"
        if received := engine.state.round(opened.round).sum:
            return Collected(because, received.survivors)
        train = Train(
            overrides={**site_options(self._config, engine.state, opened.round), **engine.strategy.site_options()}
        )
        request = train.request(round=opened.round, attempt=opened.attempt, seed=opened.seed)
        survivors, waited_s = self._collect_survivors(opened, request)
        most, noisy, allowed = self._shares(len(opened.cohort))
        if (lost := len(opened.cohort) - len(survivors)) > allowed:
            return Collected(f"{lost} of {len(opened.cohort)} sites dropped, at most {allowed} may", ())
        if len(survivors) < opened.quorum:
            return Collected(because, survivors)
        with (
            checkpoint.open_model(engine.journal) as model,
            data_warnings.collect() as warnings,
            unredacted() as errors,
        ):
            try:
                grid = self._terms.grid(model.layout.size + self._terms.metric_elements, sites=most, noisy_sites=noisy)
                layout, summed = model.layout, self._sum(request, model.arrays(), survivors)
            except (ConfigError, TaskError) as err:
                raise RunError(f"round {opened.round}: {err.message}", hint=err.hint) from err
        self._end_requests(survivors)
        if errors and self._terms.protects == "site" and len(errors) >= opened.online:  # the sum would be only noise
            message = f"round {opened.round}: the task failed at every site; {survivors[0]}: {errors[0].message}"
            raise TooFewSitesError(message, hint=errors[0].hint) from errors[0]
        if errors and not any(warning.endswith(COUNTS_AS_ZERO) for warning in engine.state.warnings):
            engine.exchange.warn(f"{errors[0].public}; {COUNTS_AS_ZERO}")
        for warning in warnings:
            is_sent = has_tag(warning.public or "", Tag.NO_ACCURACY)
            is_sent |= warning.public == data_warnings.RESTARTS_KEEP
            (engine.exchange.warn if is_sent else data_warnings.log_once)(warning.message)
        std = grid.sigma / grid.scale * (1 if self._terms.mode == "central" else math.sqrt(len(survivors)))
        total = seeding.generator(opened.seed, "noise", opened.attempt).normal(summed.vector_P, std * self._noise)
        rate = training_config_for(request, self._config.training).learning_rate
        update_P, metrics = private_sum.read(
            self._terms, layout, np.asarray(total, np.float32), summed.num_examples, summed.metrics, rate
        )
        engine.journal.append(
            events.SumLanded(
                round=opened.round,
                attempt=opened.attempt,
                survivors=survivors,
                dropped=tuple(sorted({*opened.cohort} - {*survivors})),
                digest=spool.store_update(engine.journal, opened.round, spool.SUM, layout.split(update_P), layout),
                receipt_digest="",
                num_examples=summed.num_examples,
                metrics=metrics,
                clipped=0,
                size_bytes=4 * grid.elements,
                waited_s=round(waited_s, 3),
            )
        )
        return Collected(because if lost else "every site had answered", survivors)

    def _collect_survivors(self, opened: events.RoundOpened, request: Request) -> tuple[tuple[str, ...], float]:
        exchange, survivors = self._engine.exchange, []
        with checkpoint.open_model(exchange.journal) as model:
            exchange.sites.ask(opened.cohort, request, model)
        window = ReplyWindow(exchange, opened.deadline_s, history_of=site_times.of_training, needed=opened.quorum)
        for reply, waited_s in window.replies(request, opened.cohort):
            if reply.failure:
                exchange.record_failure(reply, reply.failure, waited_s)
                continue
            survivors.append(reply.site)
            if len(survivors) >= opened.wanted:
                break
            if len(survivors) >= opened.quorum and exchange.config.linger_s is not None:
                window.end_after(exchange.config.linger_s)
        return tuple(sorted(survivors)), window.passed_s

    def _end_requests(self, sites: Sequence[str]) -> None:
        """Drop the sites' own variables, and so also the records whose readers have set them."""
        variables = isolation.site_variables()
        if variables and variables.has_site_values:
            self._cached_read.cache_clear()
            for name in sites:
                variables.end_request(name)

    def _shares(self, asked: int) -> tuple[int, int, int]:
        """Return how many sites share the integer range, how many share the noise, and how many may drop out."""
        secagg, terms = self._config.secagg, self._terms
        if not secagg:
            return 1, 1, asked
        limits = thresholds(asked, max_dropout_fraction=secagg.max_dropout_fraction, most_dropouts=terms.max_dropouts)
        return asked, noisy_sites(terms, limits), limits.max_dropouts

    def _sum(self, request: Request, arrays: Arrays, survivors: Sequence[str]) -> LocalUpdate:
        task, terms, training = self._task(), self._terms, training_config_for(request, self._config.training)
        if terms.protects != "site":
            return self._sum_records(request, arrays, survivors, training)
        total: Any = 0.0
        for name in survivors:
            seed = seeding.derive(request.seed, name)
            with self._at_site(name, request.round) as site:
                update = clipped_update(task, arrays, site, training, clip=terms.clip, seed=seed)
            total += update.vector
        return privacy.expand_to_layout(arrays, update.names, total, len(survivors))

    def _sum_records(
        self, request: Request, arrays: Arrays, survivors: Sequence[str], training: TrainingConfig
    ) -> LocalUpdate:
        """Sum all records in one batch if the task's code cannot tell the difference, and otherwise site by site."""

        def sum_at(name: str, parts: Sequence[Records], seed: int) -> LocalUpdate:
            with self._at_site(name, request.round) as site:
                return privacy.sum_records(self._task(), arrays, site, training, self._terms, parts, seed)

        site_records = [self._records(name, request.round) for name in survivors]
        by_part = list(zip(*site_records, strict=True))
        variables = isolation.site_variables()
        knows_site = "current_site" in self._used_names or bool(variables and variables.has_site_values)
        if self._is_built_in or (not knows_site and all(map(_are_alike, by_part))):
            return sum_at(survivors[0], [_joined(part) for part in by_part], request.seed)
        total: Any = 0.0
        counted = []
        for name, parts in zip(survivors, site_records, strict=True):
            update = sum_at(name, parts, seeding.derive(request.seed, name))
            total += update.vector_P
            counted.append((update.num_examples, update.metrics))
        num_examples = sum(count for count, _ in counted)
        return LocalUpdate(vector_P=total, num_examples=num_examples, metrics=weighted_mean(counted))

    def _records(self, name: str, number: int) -> tuple[Records, Records]:
        """Return a site's records in a round. They are read once for each turn, unless the task uses the round."""
        if "round" not in self._used_names:
            return self._cached_read(name, self._terms.turn(number) + 1)
        if number != self._cached_round:
            self._cached_read.cache_clear()
            self._cached_round = number
        return self._cached_read(name, number)

    def _read(self, name: str, number: int) -> tuple[Records, Records]:
        with self._at_site(name, number) as site:
            return privacy.records_for_round(self._task(), site, self._terms, number)[:2]

    @contextlib.contextmanager
    def _at_site(self, name: str, number: int) -> Iterator[Site]:
        """Make a site the current one, as its request pipeline does in that round."""
        site = dataclasses.replace(self._world.site(name), round=number, state=site_state.unavailable(is_private=True))
        with use_site(site), data_warnings.hiding_records(is_hidden=True):
            yield site


def _are_alike(parts: Sequence[Records]) -> bool:
    """Whether the sites' records are plain tensors with the same shapes and dtypes."""
    kinds = set()
    for part in parts:
        if type(part.dataset) is not TensorDataset:
            return False
        kinds.add(tuple((type(tensor), tensor.shape[1:], tensor.dtype) for tensor in part.dataset.tensors))
    return len(kinds) == 1


def _joined(parts: Sequence[Records]) -> Records:
    """Concatenate the records of several sites."""
    starts = np.cumsum([0, *map(len, parts[:-1])])
    owners_N = np.concatenate([part.owners_N + start for part, start in zip(parts, starts, strict=True)])
    datasets: list[Any] = [part.dataset for part in parts]
    if any(type(dataset) is not TensorDataset for dataset in datasets):
        return Records(ConcatDataset(datasets), owners_N, workers=parts[0].workers)
    return Records(TensorDataset(*map(torch.cat, zip(*(it.tensors for it in datasets), strict=True))), owners_N)
