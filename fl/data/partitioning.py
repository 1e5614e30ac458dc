"""Partitions one dataset among sites, IID or non-IID, for demos and simulations. It depends only on NumPy.

Every example goes to exactly one site. The kinds of partition are:

``iid``
    Uniformly at random, in equal numbers.
``dirichlet``
    Label skew. Each label's examples are divided in proportions drawn from a Dirichlet distribution (Hsu et al. 2019,
    "Measuring the Effects of Non-Identical Data Distribution"). The smaller ``alpha``, the stronger the skew.
``label``
    Each site gets ``labels_per_site`` of the labels (after McMahan et al. 2017). A label's examples are divided
    equally among its sites.
``quantity``
    Quantity skew. The site of rank r gets a random share whose size is proportional to ``r ** -exponent``.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Any, ClassVar, Literal, get_args

import numpy as np
import numpy.typing as npt

from fl import seeding
from fl.arrays import I64
from fl.config import check_range, unknown
from fl.config.bounds import NonNegative, Positive, PositiveInt, check_bounds
from fl.data.groups import Groups
from fl.errors import ConfigError
from fl.system.text import counted

Kind = Literal["iid", "dirichlet", "label", "quantity"]


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class SplitConfig:
    """The ``[split]`` table: how a dataset is partitioned among the sites of a demo or simulation."""

    TABLE: ClassVar[str] = "split"

    kind: Kind = "iid"
    """``iid``, or a non-IID partition: ``dirichlet`` or ``label`` (label skew), or ``quantity`` (unequal sizes)."""

    alpha: Positive = 0.5
    """Concentration parameter of ``dirichlet``: 0.1 gives each site few labels, 100 is close to ``iid``."""

    labels_per_site: PositiveInt = 2
    """Number of labels per site, for ``label``."""

    exponent: NonNegative = 1.0
    """Exponent of the power law of ``quantity``; 0 gives sites of equal size."""

    minimum: PositiveInt = 1
    """Minimum number of examples per site."""

    def __post_init__(self) -> None:
        if self.kind not in get_args(Kind):
            raise unknown("split", self.kind, get_args(Kind))
        check_bounds(self, "split.")

    def split(
        self,
        labels: npt.NDArray[Any],
        sites: int,
        seed: int,
        names: Sequence[str] | None = None,
        groups: npt.NDArray[Any] | None = None,
    ) -> list[I64]:
        """Partition examples with these settings; see the function ``split``."""
        shape = {key: getattr(self, key) for key in _SHAPE}
        return split(labels, sites, self.kind, seed, names=names, groups=groups, **shape)


_SHAPE = ("alpha", "labels_per_site", "exponent", "minimum")


def split(
    labels: npt.NDArray[Any],
    sites: int,
    kind: Kind,
    seed: int,
    *,
    names: Sequence[str] | None = None,
    groups: npt.NDArray[Any] | None = None,
    **shape: Any,
) -> list[I64]:
    """Partition examples among sites.

    Args:
        labels: The label of each example, shape ``(N,)``; integers or strings.
        sites: The number of sites.
        kind: One of ``iid``, ``dirichlet``, ``label``, ``quantity``.
        seed: The same seed gives the same partition.
        names: Site names for error messages; by default ``site 0`` and so on.
        groups: The group key of each example, shape ``(N,)``. If given, whole groups are partitioned by their majority
            label, and ``minimum`` counts groups.
        shape: Other keys of ``SplitConfig``.

    Returns:
        The sorted example indices of each site. Every example occurs exactly once.

    Raises:
        ConfigError: If a value is out of range, or a site would have fewer examples than the minimum. ``dirichlet``
            first moves examples from the largest sites to those below the minimum.

    Example:
        >>> [len(part) for part in split(np.array([0, 0, 0, 1, 1, 1]), 2, "label", seed=1, labels_per_site=1)]
        [3, 3]
    """
    config = SplitConfig(kind=kind, **shape)
    check_range("sites", sites, at_least=1)
    labels = np.asarray(labels)
    if labels.ndim != 1:
        raise ValueError(f"labels have shape {labels.shape}, expected one dimension")
    if groups is None:
        return _split(labels, sites, config, seed, names, "examples")
    group_index = Groups(groups)
    return [
        group_index.examples(part) for part in _split(group_index.labels(labels), sites, config, seed, names, "groups")
    ]


def _split(
    labels: npt.NDArray[Any], sites: int, config: SplitConfig, seed: int, names: Sequence[str] | None, what: str
) -> list[I64]:
    kind = config.kind
    if len(labels) < sites * config.minimum:
        raise ConfigError(
            f"{len(labels)} {what} are too few for {sites} sites with at least {config.minimum} each",
            hint=f"use at most {counted(len(labels) // config.minimum, 'site')}",
        )
    random = seeding.generator(seed, "split", kind)
    parts = {"iid": _iid, "dirichlet": _dirichlet, "label": _by_label, "quantity": _by_quantity}[kind](
        labels, sites, config, random
    )
    site = min(range(sites), key=lambda site: len(parts[site]))
    if (fewest := len(parts[site])) < config.minimum:
        name = names[site] if names else f"site {site}"
        others = "use fewer sites, more labels_per_site, or another seed"
        raise ConfigError(
            f"{name} would have {fewest} {what}, at least {config.minimum} needed",
            hint=f"split.minimum = {fewest} allows this; or {others}"
            if fewest
            else f'{others}; or kind = "dirichlet", which fills every site up to split.minimum',
        )
    return [np.sort(part).astype(np.int64) for part in parts]


def _iid(labels: npt.NDArray[Any], sites: int, config: SplitConfig, random: np.random.Generator) -> list[I64]:
    return np.array_split(random.permutation(len(labels)), sites)


def _dirichlet(labels: npt.NDArray[Any], sites: int, config: SplitConfig, random: np.random.Generator) -> list[I64]:
    pieces: list[list[I64]] = [[] for _ in range(sites)]
    for label in _classes(labels, config):
        examples = random.permutation(np.flatnonzero(labels == label))
        # With a tiny alpha, all gamma draws can underflow and give NaN proportions. One site then gets the whole label.
        proportions = np.nan_to_num(random.dirichlet(np.full(sites, config.alpha)))
        if proportions.sum() == 0:
            proportions[random.integers(sites)] = 1
        cuts = np.rint(np.cumsum(proportions)[:-1] * len(examples)).astype(np.int64)
        for site_pieces, piece in zip(pieces, np.split(examples, np.minimum(cuts, len(examples))), strict=True):
            site_pieces.append(piece)
    parts = [random.permutation(np.concatenate(site_pieces)) for site_pieces in pieces]
    sizes = np.array([len(part) for part in parts])
    for site in np.flatnonzero(sizes < config.minimum):
        while sizes[site] < config.minimum:
            donor = int(np.argmax(sizes))
            parts[site] = np.append(parts[site], parts[donor][-1])
            parts[donor] = parts[donor][:-1]
            sizes[site] += 1
            sizes[donor] -= 1
    return parts


def _by_label(labels: npt.NDArray[Any], sites: int, config: SplitConfig, random: np.random.Generator) -> list[I64]:
    classes, labels_per_site = _classes(labels, config), config.labels_per_site
    if labels_per_site > len(classes):
        raise ConfigError(
            f"split.labels_per_site is {labels_per_site}, and there are {len(classes)} labels",
            hint=f"labels_per_site = {len(classes)} gives every site all of them",
        )
    if sites * labels_per_site < len(classes):
        raise ConfigError(
            f"{sites} sites with {counted(labels_per_site, 'label')} "
            f"each leave some of the {len(classes)} labels unassigned",
            hint=f"labels_per_site = {-(-len(classes) // sites)} covers them",
        )
    # Each site in turn takes the labels that the fewest sites have so far, breaking ties at random.
    holders: list[list[int]] = [[] for _ in classes]
    for site in random.permutation(sites):
        rarest = np.lexsort((random.random(len(classes)), np.array([len(held) for held in holders])))
        for label in rarest[:labels_per_site]:
            holders[label].append(int(site))
    pieces: list[list[I64]] = [[] for _ in range(sites)]
    for label, held_by in zip(classes, holders, strict=True):
        examples = random.permutation(np.flatnonzero(labels == label))
        for site, piece in zip(held_by, np.array_split(examples, len(held_by)), strict=True):
            pieces[site].append(piece)
    return [np.concatenate(site_pieces) for site_pieces in pieces]


def _by_quantity(labels: npt.NDArray[Any], sites: int, config: SplitConfig, random: np.random.Generator) -> list[I64]:
    shares = np.arange(1, sites + 1) ** -config.exponent
    surplus = len(labels) - sites * config.minimum
    cuts = np.rint(np.cumsum(shares / shares.sum())[:-1] * surplus).astype(np.int64)
    sizes = np.diff(np.concatenate([[0], cuts, [surplus]])) + config.minimum
    sizes = random.permutation(sizes)  # so that the first site is not always the largest
    return np.split(random.permutation(len(labels)), np.cumsum(sizes)[:-1])


def _classes(labels: npt.NDArray[Any], config: SplitConfig) -> npt.NDArray[Any]:
    if labels.dtype.kind == "f":
        raise ConfigError(
            f"a split of kind {config.kind} needs class labels, but the labels are floating-point numbers",
            hint='use kind = "iid" or "quantity"',
        )
    return np.unique(labels)
