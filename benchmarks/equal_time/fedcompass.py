"""The scheduler and aggregator of FedCompass in APPFL 1.12, on a scenario's sites and in simulated time."""

from __future__ import annotations

import functools
import heapq
import itertools
import logging
import math
import threading
from collections.abc import Callable
from concurrent.futures import Future
from types import SimpleNamespace
from typing import Any
from unittest import mock

import torch
from appfl.algorithm.aggregator import FedCompassAggregator
from appfl.algorithm.scheduler import compass_scheduler
from omegaconf import DictConfig

from fl.tasks import registry
from fl.tasks.trainer.loop import evaluate, initial_arrays, train
from simulations import Scenario
from simulations.world import simulated as world

LONGEST_S = 86_400.0


class Clock:
    """Simulated-time replacement for the parts of ``time`` and ``threading`` that the scheduler uses."""

    Lock = threading.Lock

    def __init__(self) -> None:
        self._now_s, self._order = 0.0, itertools.count()
        self._due: list[tuple[float, int, Callable[[], None]]] = []

    def time(self) -> float:
        return self._now_s

    def after(self, seconds: float, call: Callable[[], None]) -> None:
        heapq.heappush(self._due, (self._now_s + seconds, next(self._order), call))

    def Timer(self, seconds: float, call: Any, args: Any, kwargs: Any) -> Any:  # noqa: N802
        return SimpleNamespace(start=lambda: self.after(seconds, functools.partial(call, *args, **kwargs)))

    def step(self) -> None:
        self._now_s, _, call = heapq.heappop(self._due)
        call()


def hours(scenario: Scenario, accuracy: float, steps: tuple[int, int]) -> float:
    """Return the simulated hours until the model reaches ``accuracy``; ``steps`` is the range of local steps."""
    config, clock, seeds = scenario.config, Clock(), itertools.count()
    training, options = config.training, dict(config.task)
    sites, task = world.build(scenario, registry.create(options.pop("name"), options))
    first = {name: torch.tensor(array) for name, array in initial_arrays(task, config.run.seed).items()}
    size_bytes, data = sum(tensor.nbytes for tensor in first.values()), task.centre_data()
    shared = {"num_clients": len(sites.population), "optimize_memory": False}
    weights = {"gradient_based": True, "staleness_fn": "polynomial", "staleness_fn_kwargs": {"a": 0.5}}
    pace = {"min_local_steps": steps[0], "max_local_steps": steps[1], "speed_momentum": 0.9, "latest_time_factor": 1.2}
    aggregator = FedCompassAggregator(None, DictConfig(shared | weights))
    aggregator.global_state = first

    def work(name: str, model: dict[str, Any], assignment: dict[str, int]) -> None:
        examples = sites.population.examples_of(name)
        effort = assignment["local_steps"] / (training.epochs * math.ceil(examples / training.batch_size))
        done = train(task, _arrays(model), sites.site(name), training, seed=next(seeds), effort=effort)
        samples = round(examples * training.epochs * done.effort)
        cost = sites.equipment.cost(name, samples=samples, down_bytes=size_bytes, up_bytes=size_bytes)
        gradient = {key: -torch.tensor(array) for key, array in done.update.items()}
        clock.after(cost.seconds, lambda: arrive(name, gradient))

    def arrive(name: str, gradient: dict[str, Any]) -> None:
        answer = scheduler.schedule(name, gradient)
        if isinstance(answer, Future):
            answer.add_done_callback(lambda future: work(name, *future.result()))
        else:
            work(name, *answer)

    with mock.patch.multiple(compass_scheduler, time=clock, threading=clock):
        scheduler = compass_scheduler.CompassScheduler(DictConfig(shared | pace), aggregator, logging.getLogger())
        for name in sites.population.names:
            work(name, first, {"local_steps": steps[1]})
        while clock.time() < LONGEST_S:
            clock.step()
            if evaluate(task, _arrays(aggregator.global_state), data, training).metrics["accuracy"] >= accuracy:
                return clock.time() / 3600
    return math.inf


def _arrays(model: dict[str, Any]) -> dict[str, Any]:
    return {name: tensor.numpy().copy() for name, tensor in model.items()}
