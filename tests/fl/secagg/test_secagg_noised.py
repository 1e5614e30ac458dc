"""The noise on a masked sum, through the whole protocol."""

from __future__ import annotations

import dataclasses
import math

import numpy as np
import pytest

from fl.errors import ConfigError
from fl.privacy.terms import Terms
from fl.secagg import noised
from fl.secagg.errors import PolicyError, TooFewSurvivorsError
from fl.secagg.local import LocalModel, LocalUpdate
from tests.support.errors import raises_error
from tests.support.secagg.federation import Federation

pytestmark = pytest.mark.guarantee

TERMS = Terms(epsilon=4.0, delta=1e-5, answers=63, mode="distributed", clip=0.5, limits={}, max_dropouts=1)
PARAMETERS, SITES = 1_000_000, 10


class Private(Federation):
    """Sites without records, whose sum is noise and nothing else."""

    def local_model(self, name: str) -> LocalModel:
        nothing = LocalUpdate(vector_P=np.zeros(self.parameters), num_examples=100)
        return dataclasses.replace(super().local_model(name), train=lambda: nothing, terms=TERMS)


def private(parameters: int = PARAMETERS, **settings: object) -> Private:
    fields = {"privacy": "record", "terms": TERMS, "weight_cap": 0, "metrics": ()}
    return Private(SITES, parameters, settings={**fields, **settings})


@pytest.mark.parametrize("dropped", [[], ["site-0004"]])
def test_a_sum_has_the_required_noise_even_if_some_sites_add_none(dropped: list[str]) -> None:
    federation = private()
    result = federation.run({"mask": dropped})
    grid = TERMS.grid(PARAMETERS, sites=SITES, noisy_sites=6)  # without 3 possibly corrupt sites and 1 possible dropout
    wanted = (TERMS.cost.noise_multiplier * grid.sensitivity / grid.scale) ** 2
    # Of so many elements the variance is off by 0.7 % once in a million times.
    assert result.mean_P.var() / wanted == pytest.approx(len(result.survivors) / 6, rel=0.007)
    assert abs(result.mean_P.mean()) < 5 * math.sqrt(wanted * 10 / 6 / PARAMETERS)
    assert result.side.num_examples == 100 * len(result.survivors)


def test_with_three_sites_that_add_no_noise_and_one_that_drops_there_is_just_enough(monkeypatch) -> None:
    honest, lies = noised.noised, iter([True] * 3 + [False] * 6)
    monkeypatch.setattr(
        noised, "noised", lambda *given: np.zeros(PARAMETERS, np.uint32) if next(lies) else honest(*given)
    )
    result = private().run({"mask": ["site-0004"]})
    grid = TERMS.grid(PARAMETERS, sites=SITES)
    assert result.mean_P.var() == pytest.approx(
        (TERMS.cost.noise_multiplier * grid.sensitivity / grid.scale) ** 2, rel=0.007
    )


def test_more_dropouts_than_the_noise_allows_for_end_the_round() -> None:
    with pytest.raises(TooFewSurvivorsError):
        private(50).run({"mask": ["site-0004", "site-0005"]})


def test_a_site_only_answers_under_the_terms_announced_to_all() -> None:
    federation = private(50, terms=dataclasses.replace(TERMS, epsilon=50.0))
    federation.play_until("mask")
    with raises_error(PolicyError, "terms_differ"):
        federation.play("mask")


@pytest.mark.parametrize("changes", [{"terms": None}, {"weight_cap": 5}, {"privacy": "none"}, {"profile": "packed16"}])
def test_terms_that_no_noise_can_satisfy_are_refused(changes: dict[str, object]) -> None:
    with pytest.raises(ConfigError):
        private(50, **changes)
