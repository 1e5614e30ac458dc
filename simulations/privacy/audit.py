"""Empirical checks of a private run: ``fl run privacy --simulate`` (accuracy loss) and ``fl run audit-privacy``.

The audit is a membership inference attack. It inserts canary records and runs the deployed sites' code: clipping,
noise, masking and the privacy ledger. Each canary has its own parameter, which no other record affects. A coin flip
makes the canary either an empty record or one whose gradient far exceeds ``privacy.clip``. The parameter's final value
is the optimal membership score.
"""

from __future__ import annotations

import dataclasses
import functools
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor, nn
from torch.utils.data import Dataset

from fl import seeding
from fl.aggregation.private import guaranteed_noisy_sites
from fl.arrays import I64, ArrayFile
from fl.config import check_range, to_dict
from fl.errors import ConfigError
from fl.journal.checkpoint import model_path
from fl.privacy.audit import Audit
from fl.runfile import EvaluationConfig, JournalConfig, RoundConfig, RunConfig, options
from fl.runfile.population import PopulationConfig
from fl.system.gpu import nvml_check
from fl.tasks import registry, shards
from fl.tasks.base import Site, Task
from fl.tasks.data.loading import batch_keys, loaders, structure
from fl.tasks.trainer.loop import evaluate
from fl.tasks.weights.frozen import Role
from simulations.run import simulate
from simulations.scenario import Scenario
from simulations.world.simulated import build


def audit(
    config: RunConfig, *, sites: int, canaries: int = 5000, search_path: Path | None = None
) -> tuple[Audit, float]:
    """Simulate a private run with canaries.

    All sites take part in every round and the model is the plain sum of all steps, which maximises leakage.

    Returns:
        The audit result, and the factor by which leakage would grow for the strongest adversary that the guarantee
        covers: one who knows the noise of colluding sites and benefits from dropouts and spare rounds.

    Raises:
        ConfigError: If the run has no ``[privacy]``, or protects whole sites.
        FLError: As ``simulate`` does.
    """
    section, rounds = config.privacy, config.run.rounds
    if section is None or section.protects == "site":
        raise ConfigError(
            "an audit needs a run that protects records or patients", hint='add [privacy] with protects = "record"'
        )
    check_range("canaries", canaries, at_least=200, at_most=50_000)
    terms = section.terms(rounds)
    task = Canaries(
        inner=config.task,
        beside=search_path,
        number=canaries,
        length=10 * terms.clip,
        seed=config.run.seed,
        rows=2 if section.protects == "patient" else 1,
    )
    audited = dataclasses.replace(
        config,
        task={"name": f"{__name__}:Canaries", **to_dict(task)},
        run=dataclasses.replace(config.run, initial_model=None),
        training=dataclasses.replace(
            config.training,
            schedule=None,
            warmup_rounds=None,
            final_learning_rate=None,
            class_weights=None,  # a canary must have the largest weight, which all records have without weights
            metrics=None,
        ),
        strategy={"name": "fedavg"},
        round=RoundConfig(quorum=1.0),
        evaluation=EvaluationConfig(),
        privacy=dataclasses.replace(section, metric_limits={}),
    )
    with tempfile.TemporaryDirectory() as folder:
        simulate(audited, Path(folder, "run"), sites=sites, exact=True)
        with ArrayFile(model_path(Path(folder, "run"), rounds)) as model:
            scores_K = -model.arrays()["canaries"].astype(np.float64)
    noisy = guaranteed_noisy_sites(config, sites)
    allowed_mu = (rounds * noisy / sites) ** 0.5 / (terms.turns or 1) / terms.cost.noise_multiplier
    return Audit.of(scores_K, task.is_in_K, allowed_mu), (2 * terms.cost.rho) ** 0.5 / allowed_mu


@nvml_check.enabled()
def simulate_noise_impact(config: RunConfig, *, sites: int, search_path: Path | None = None) -> dict[str, Any]:
    """Simulate a private run with and without noise, and return both models' exact metrics on held-out data."""
    task, found = registry.create(config.task["name"], options(config.task), search_path=search_path), dict[str, Any]()
    if config.run.initial_model and search_path:
        run = dataclasses.replace(config.run, initial_model=str(search_path / config.run.initial_model))
        config = dataclasses.replace(config, run=run)
    config = dataclasses.replace(
        config, journal=JournalConfig(), round=dataclasses.replace(config.round, over_selection=0.0)
    )
    data = loaders.centre_data(task)
    if data is None:
        world, _ = build(Scenario(config=config, population=PopulationConfig(sites=sites)), task)
        data = loaders.concatenate(
            [loaders.read(task, world.site(name), "evaluation") for name in world.population.names]
        )
    with tempfile.TemporaryDirectory() as folder:
        for name in ("without_noise", "with_noise"):
            state = simulate(
                config, Path(folder, name), sites=sites, search_path=search_path, noise=name == "with_noise"
            )
            with ArrayFile(model_path(Path(folder, name), state.committed_rounds)) as model:
                found[name] = dict(evaluate(task, model.arrays(), data, config.training).metrics)
    committed = state.round(1).committed
    assert committed
    return {**found, "examples": committed.num_examples}


@dataclasses.dataclass(frozen=True, kw_only=True)
class Canaries(Task):
    """Wraps a task, and appends canaries to each site's records."""

    inner: Mapping[str, Any] = dataclasses.field(hash=False)
    """The wrapped task's ``[task]`` table."""
    beside: Path | None = None
    """The directory that is searched for its module and files."""
    number: int
    rows: int
    """Records per canary; a patient has several."""
    length: float
    """L2 norm of a canary's gradient."""
    seed: int

    @functools.cached_property
    def task(self) -> Task:
        """The wrapped task."""
        return registry.create(self.inner["name"], options(self.inner), search_path=self.beside)

    @functools.cached_property
    def is_in_K(self) -> npt.NDArray[np.bool_]:  # noqa: N802
        """Whether each canary is a member."""
        return seeding.generator(self.seed, "canaries").random(self.number) < 0.5

    def model(self) -> nn.Module:
        """Return the task's model with one extra parameter per canary."""
        model = nn.Module()
        model.canaries, model.inner = nn.Parameter(torch.zeros(self.number)), self.task.model()
        return model

    def role(self, name: str, tensor: Tensor) -> Role:
        """Share the canaries, and keep the roles of the task's own tensors."""
        return "shared" if name == "canaries" else self.task.role(name.removeprefix("inner."), tensor)

    def loss(self, model: Any, inputs: Any, targets: Any) -> Tensor:
        """Return the task's loss for real records, and the scaled canary parameter for canaries."""
        real, (is_real, place, length) = inputs[0], inputs[1].unbind(1)
        own: Tensor = model.canaries[place.long()] * length + is_real * self.task.loss(model.inner, real, targets)
        return own.mean()

    def train_data(self, site: Site) -> Dataset[Any]:
        """The site's records, then its canaries."""
        places = self._canary_indices(site)
        marks = np.stack([np.zeros(len(places)), places, self.is_in_K[places] * self.length], axis=1)
        data = loaders.read(self.task, site)
        loaders.check_private(self.task, data)
        return _Marked(batch_keys.selected(self.task, data), torch.from_numpy(marks).float())

    def patients(self, site: Site, part: shards.Part) -> npt.NDArray[Any] | None:
        """Return the patient IDs, with each canary as its own patient, if the task has patients."""
        real = self.task.patients(site, part)
        if real is None:
            return None
        canaries = self._canary_indices(site).tolist() if part == "training" else []
        return np.array([*(f"patient {unit_id}" for unit_id in real), *(f"canary {unit_id}" for unit_id in canaries)])

    def evaluation_data(self, site: Site) -> Any:
        """Delegate to the wrapped task."""
        if batch_keys.of_task(self.task):
            return batch_keys.selected(self.task, loaders.read(self.task, site, "evaluation"))
        return self.task.evaluation_data(site)

    def check_private(self) -> None:
        """Delegate to the wrapped task."""
        self.task.check_private()

    def labels(self, source: Path | None) -> npt.NDArray[Any]:
        """Delegate to the wrapped task."""
        return self.task.labels(source)

    def example_groups(self, source: Path | None) -> npt.NDArray[Any] | None:
        """Delegate to the wrapped task."""
        return self.task.example_groups(source)

    def _canary_indices(self, site: Site) -> I64:
        return np.repeat(np.arange(site.partition_id, self.number, site.num_partitions), self.rows)


class _Marked(Dataset[Any]):
    """Adds three numbers to each input: whether the record is real, and a canary's index and gradient norm."""

    def __init__(self, real: Any, marks: Tensor) -> None:
        self._real, self._number, self._first = real, len(real), real[0]
        self._marks = [torch.tensor([1.0, 0.0, 0.0])] * len(real) + list(marks)

    def __len__(self) -> int:
        return len(self._marks)

    def __getitem__(self, place: int) -> Any:
        inputs, target = structure.split(self._real[place] if place < self._number else self._first)
        return (inputs, self._marks[place]), () if target is None else target
