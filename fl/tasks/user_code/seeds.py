"""Seeds the random generators that a task's code uses: the global ones, and those that its objects hold."""

from __future__ import annotations

import contextlib
import functools
import inspect
import logging
import random
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, TypeVar

import numpy as np

from fl import seeding
from fl.system.machine import numpy_entropy
from fl.system.standalone import fedfleet_generators
from fl.tasks.interface import loaded_parts
from fl.tasks.interface.site import Site
from fl.tasks.runtime import scratch
from fl.tasks.runtime.determinism import one_at_a_time
from fl.tasks.user_code import code, generator_states
from fl.tasks.user_code.generator_states import comparable

T = TypeVar("T")

Used = dict[str, int]
"""The libraries whose global generators some code has used, each with a hash of the state that it left."""

MAX_OBJECTS = 20_000
"""The search for generators visits this many objects, the nearest first."""

MAX_ITEMS = 64
"""A longer container is searched only if it holds datasets, transforms or generators."""


def global_generators() -> dict[str, Any]:
    generators: dict[str, Any] = {"Python": random, "NumPy": np.random}
    if torch := sys.modules.get("torch"):
        generators["torch"] = torch.default_generator
    return generators


def global_states() -> dict[str, object]:
    """Return comparable states of the global generators, by library."""
    return {library: comparable(generator) for library, generator in global_generators().items()}


def unchanged() -> contextlib.AbstractContextManager[None]:
    """Restore the global generators after the block, including those of GPUs, which ``torch.manual_seed`` sets too."""
    of_gpus = getattr(sys.modules.get("torch.cuda"), "default_generators", ())  # empty until CUDA is initialised
    return restored([*global_generators().values(), *of_gpus])


@contextlib.contextmanager
def seeded(seed: int, replaced: Mapping[str, int] | None = None) -> Iterator[Used]:
    """Seed the global generators of Python, NumPy and, if it is imported, torch. Restore them afterwards.

    Args:
        seed: The seed of each generator.
        replaced: Other seeds, by library.

    Yields:
        A dictionary that is filled on exit.
    """
    generators = global_generators()
    used: Used = {}
    with one_at_a_time, unchanged():
        for library, generator in generators.items():
            seed_generator(generator, (replaced or {}).get(library, seed))
        before = global_states()
        yield used
        after = global_states()
        used.update({library: hash(after[library]) for library in generators if after[library] != before[library]})


@contextlib.contextmanager
def reading(site: Site, replaced: Mapping[str, int] | None = None, task: Any = None) -> Iterator[Used]:
    """As ``seeded``, for a task's methods that read a site's data. No request or run file changes the seed.

    Under differential privacy, it also seeds the generators that ``task`` holds or that NumPy creates without a seed.
    The accounting assumes that every read gives the same order, and no check may depend on the records.
    """
    seed = seeding.derive(site.secret, "reading", site.id)
    with scratch.loading(), seeded(seed, replaced) as used, contextlib.ExitStack() as stack:
        if site.secret and task is not None and not code.is_built_in(task.train_data):
            stack.enter_context(own_generators([task, *code.definitions(vars(type(task)).values())], seed))
            stack.enter_context(numpy_entropy.replaced(lambda number, _: seeding.derive(seed, "entropy", number)))
        yield used


def identifiers(method: Callable[[Site, Any], T], site: Site, part: str) -> T:
    """Call a task's ``patients``, ``person_ids`` or ``source_rows`` such that a random split matches the readers'."""
    task = getattr(method, "__self__", None)

    def read() -> T:
        with reading(site, task=task):
            return method(site, part)

    name = getattr(method, "__func__", method), part
    return loaded_parts.read(task, site, name, read)


@contextlib.contextmanager
def own_generators(holders: Iterable[Any], seed: int) -> Iterator[None]:
    """Reseed the generators of datasets, transforms and layers, which start from the same state in each round.

    Generators with equal states stay equal, as those for an image and its mask must. All are restored afterwards.
    """
    generators = list(find_generators(holders))
    numbers: dict[Any, int] = {}
    groups = [numbers.setdefault(comparable(generator), len(numbers)) for generator in generators]
    with restored(generators):
        for generator, group in zip(generators, groups, strict=True):
            seed_generator(generator, seeding.derive(seed, "own generator", group))
        yield


def find_generators(holders: Iterable[Any]) -> Iterator[Any]:
    """Yield the generators among the ``reachable`` objects."""
    kinds = generator_states.types()
    return (value for value in reachable(holders) if issubclass(type(value), kinds))


def reachable(holders: Iterable[Any]) -> Iterator[Any]:
    """Yield some objects and those that they refer to, the nearest first, without data and the global generators."""
    import torch

    kinds = generator_states.types()
    leaves = (torch.Tensor, np.ndarray, str, int, float, type(None), type(sys), logging.Logger, random.SystemRandom)
    waiting = list(holders)
    seen = {id(torch.default_generator), id(np.random.mtrand._rand), id(vars(random)["_inst"])}
    for value in waiting:
        if id(value) in seen:
            continue
        seen.add(id(value))
        yield value
        if not issubclass(type(value), kinds) and len(waiting) < MAX_OBJECTS:
            with contextlib.suppress(Exception):  # a proxy may raise anything when it is inspected
                parts = _parts(value, (*kinds, torch.utils.data.Dataset))
                waiting += [part for part in parts if not issubclass(type(part), leaves)]


def _parts(value: Any, searched: tuple[type, ...]) -> Iterable[Any]:
    """Return the objects that a value refers to. Of a library's class, that is only its own generators, as in MONAI."""
    if isinstance(value, dict | list | tuple):
        items = value.values() if isinstance(value, dict) else value
        first = next(iter(items), None)
        return items if len(items) <= MAX_ITEMS or callable(first) or isinstance(first, searched) else ()
    if isinstance(value, type):
        is_custom = code.is_custom(value.__module__)
        members = [member for member in vars(value).values() if is_custom or isinstance(member, searched)]
        return [*members, *value.__bases__]
    if inspect.isfunction(value):
        return code.referenced(value) if code.is_custom(value.__module__) else ()
    if inspect.ismethod(value):
        return value.__func__, value.__self__
    if isinstance(value, functools.partial):
        return value.func, value.args, value.keywords
    attributes = getattr(value, "__dict__", {}).values()
    return [*(part for part in attributes if not isinstance(part, dict | set) or part), type(value)]


@contextlib.contextmanager
def restored(generators: Iterable[Any]) -> Iterator[None]:
    states = [(generator, generator_states.read(generator)) for generator in generators]
    try:
        yield
    finally:
        for generator, state in states:
            generator_states.write(generator, state)


def seed_torch(seed: int, *, with_gpus: bool = True) -> None:
    """Seed the global generators of torch. Without those of GPUs it is faster, because they format a stack trace."""
    import torch

    if isinstance(seed, seeding.SecretSeed):
        fedfleet_generators.fill_library("torch", seed.key, with_gpus=with_gpus)
    elif with_gpus:
        torch.manual_seed(seed)
    else:
        torch.default_generator.manual_seed(seed)


def torch_seed() -> int:
    """Return the last seed of torch's global generator; for a secret one, a secret seed from its present state."""
    import torch

    if not torch.initial_seed() & fedfleet_generators.FILLED:
        return torch.initial_seed()
    return seeding.SecretSeed.of(fedfleet_generators.subkey(comparable(torch.default_generator)))


def reported(seed: int) -> int:
    """Return the ``initial_seed`` of a generator of torch with this seed."""
    return fedfleet_generators.initial_seed(seed.key) if isinstance(seed, seeding.SecretSeed) else seed


def seed_generator(generator: Any, seed: int) -> None:
    if isinstance(seed, seeding.SecretSeed):
        fedfleet_generators.fill(generator, seed.key)
    elif isinstance(generator, np.random.Generator):
        generator.bit_generator.state = type(generator.bit_generator)(seed).state
    elif hasattr(generator, "manual_seed"):
        generator.manual_seed(seed)
    elif hasattr(generator, "setstate"):
        generator.seed(seed)
    else:
        generator.seed(seed % 2**32)
