"""Byzantine sites (``[[hostile]]``): data poisoning and model poisoning attacks, applied by ``SimulatedWorld``.

``label_flip``, ``backdoor``
    Poison the training data (Biggio et al. 2012; Gu et al. 2017, "BadNets").
``sign_flip``, ``scale``, ``noise``, ``free_rider``
    Change the update: negate it, scale it up (model replacement, Bagdasaryan et al. 2020), replace it with noise, or
    send a near-zero update as if without training (Lin et al. 2019, "Free-riders in Federated Learning").
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, ClassVar, Literal, get_args

import numpy as np

from fl import seeding
from fl.arrays import F32
from fl.config import check_range, load, unknown
from fl.config.bounds import NonNegative, NonNegativeInt, PositiveInt, PositiveShare, check_bounds
from fl.errors import TaskError
from fl.tasks.base import Site, Task, has_fit
from fl.tasks.data.loading import batch_keys, data_modules, loaders, structure

if TYPE_CHECKING:
    from torch import Tensor
    from torch.utils.data import Dataset

Kind = Literal["label_flip", "backdoor", "sign_flip", "scale", "noise", "free_rider"]
DATA_KINDS = ("label_flip", "backdoor")

FREE_RIDER_NOISE = 1e-3
"""Standard deviation of a free rider's update, so that it is not all zeros."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class HostileConfig:
    """One ``[[hostile]]`` table: a share of the sites that runs one attack."""

    TABLE: ClassVar[str] = "hostile"

    kind: Kind
    """The attack: ``label_flip``, ``backdoor``, ``sign_flip``, ``scale``, ``noise`` or ``free_rider``."""

    share: PositiveShare = 0.1
    """Share of the sites that run this attack."""

    factor: NonNegative = 1.0
    """Multiplier of the update for ``sign_flip`` (after the flip), ``scale`` and ``backdoor``; the standard deviation
    for ``noise``."""

    from_round: PositiveInt = 1
    """The first round of the attack."""

    source: NonNegativeInt | None = None
    """The label that ``label_flip`` changes. If unset, every label is changed to the next one."""

    target: NonNegativeInt = 0
    """The label that ``backdoor`` assigns to marked examples, and that ``label_flip`` substitutes for ``source``."""

    marked_share: PositiveShare = 0.5
    """Share of an attacker's examples that ``backdoor`` marks with a trigger: bright pixels in a corner."""

    def __post_init__(self) -> None:
        if self.kind not in get_args(Kind):
            raise unknown("hostile.kind", self.kind, get_args(Kind))
        check_bounds(self, "hostile.")

    @property
    def changes_update(self) -> bool:
        """Whether the attack changes the update itself, and not only the training data."""
        return self.kind not in DATA_KINDS or (self.kind == "backdoor" and self.factor != 1)

    @classmethod
    def from_dict(cls, table: Mapping[str, Any]) -> HostileConfig:
        """Load one entry of a scenario."""
        return load(cls, table, table=cls.TABLE)


class Attackers:
    """Assigns attacks to sites, deterministically from the seed and the site's name.

    Args:
        configs: The ``[[hostile]]`` tables; a site follows at most one of them.
        seed: The population's seed.

    Raises:
        ConfigError: If the shares add up to more than 1.
    """

    def __init__(self, configs: Sequence[HostileConfig], seed: int) -> None:
        self.configs, self._seed = configs, seed
        check_range("the sum of hostile.share", math.fsum(config.share for config in configs), at_most=1)

    def of(self, site: str, round: int | None = None) -> HostileConfig | None:
        """Return a site's attack, in general or in one round; ``None`` if it is honest."""
        if not self.configs:
            return None
        drawn = seeding.derive(self._seed, "hostile", site) / 2.0**63
        for config in self.configs:
            drawn -= config.share
            if drawn < 0:
                return config if round is None or round >= config.from_round else None
        return None

    def corrupt(self, site: str, round: int, update_P: F32) -> F32:
        """Return the update that a site sends instead of its honest one, float32, shape ``(P,)``."""
        config = self.of(site, round)
        if config is None:
            return update_P
        if config.kind == "sign_flip":
            return np.float32(-config.factor) * update_P
        if config.kind in ("noise", "free_rider"):
            random = seeding.generator(self._seed, "hostile noise", site, round)
            deviation = config.factor if config.kind == "noise" else FREE_RIDER_NOISE
            return np.float32(deviation) * random.standard_normal(update_P.size, dtype=np.float32)
        return np.float32(config.factor) * update_P if config.kind in ("scale", "backdoor") else update_P

    @property
    def poisons_data(self) -> bool:
        """Whether any attack poisons training data."""
        return any(config.kind in DATA_KINDS for config in self.configs)


@dataclasses.dataclass(frozen=True)
class PoisonedTask(Task):
    """Wraps a task so that hostile sites train on poisoned data, and delegates everything else.

    A ``TensorDataset`` stays a ``TensorDataset``. Code that inspects a task's methods (model, loss, optimiser, metrics)
    must inspect ``inner``.

    Data is poisoned in every round, even before ``from_round``, because the round is not available when data is loaded.
    """

    inner: Task
    """The wrapped task."""

    conspiracy: Attackers
    """The assignment of attacks to sites."""

    def __getattribute__(self, name: str) -> Any:
        """Delegate everything except the training data to the wrapped task."""
        if name in ("train_data", "inner", "conspiracy", "__class__", "__dict__") or name.startswith("__"):
            return object.__getattribute__(self, name)
        return getattr(object.__getattribute__(self, "inner"), name)

    def train_data(self, site: Site) -> Any:
        """Return the site's training data, poisoned if the site is an attacker."""
        honest = self.inner.train_data(site)
        config = self.conspiracy.of(site.id)
        if config is None or config.kind not in DATA_KINDS:
            return honest
        if batch_keys.of_task(self.inner):
            problem = f"{config.kind} cannot be combined with batch_keys"
            raise TaskError(problem, hint="yield pairs, or use an attack on the update", public=True)
        honest = loaders.adapt(self.inner, data_modules.resolve(honest, "training"))
        if not isinstance(honest, loaders.Batched):
            return type(self)._poisoned(honest, config)
        if honest.collate or honest.draw or has_fit(self.inner):
            problem = f"{config.kind} cannot be combined with a sampler, a collate function, or a DataLoader for fit"
            raise TaskError(problem, hint="use an attack on the update", public=True)
        return dataclasses.replace(honest, dataset=type(self)._poisoned(honest, config), rows=range(len(honest)))

    @staticmethod
    def _poisoned(honest: Any, config: HostileConfig) -> Dataset[Any]:
        import torch
        from torch.utils.data import TensorDataset, default_collate

        if type(honest) is TensorDataset:
            inputs, targets = structure.split(honest.tensors)
        else:
            inputs, targets = structure.split(default_collate([honest[i] for i in range(len(honest))]))
        if not (isinstance(inputs, torch.Tensor) and isinstance(targets, torch.Tensor)) or targets.is_floating_point():
            raise TaskError(f"{config.kind} needs tensors and class labels", hint="use an attack on the update")
        if config.kind == "label_flip":
            return TensorDataset(inputs, _flipped(targets, config))
        count = math.ceil(config.marked_share * len(targets))
        marked, wanted = marked_examples(inputs)[:count], torch.full_like(targets[:count], config.target)
        return TensorDataset(torch.cat([marked, inputs[count:]]), torch.cat([wanted, targets[count:]]))

    # Abstract in the base; never reached, because every attribute but ``train_data`` is the inner task's.
    def model(self) -> Any:
        """Delegate to the wrapped task."""
        return self.inner.model()

    def evaluation_data(self, site: Site) -> Any:
        """Delegate to the wrapped task."""
        return self.inner.evaluation_data(site)


def marked_examples(inputs: Tensor) -> Tensor:
    """Add the backdoor trigger: set the last 2 × 2 values of each input to the maximum, or the last 2 of a row."""
    marked = inputs.clone()
    corner = marked[:, -2:] if inputs.dim() == 2 else marked[..., -2:, -2:]
    corner.fill_(inputs.max())
    return marked


def _flipped(targets: Tensor, config: HostileConfig) -> Tensor:
    if config.source is None:
        return (targets + 1) % max(2, int(targets.max()) + 1)  # a site with only label 0 flips it to 1
    flipped = targets.clone()
    flipped[targets == config.source] = config.target
    return flipped
