"""Ranges that fields declare in their types."""

from __future__ import annotations

import dataclasses
import math
from typing import TYPE_CHECKING, Annotated

import pytest

from fl.config import load
from fl.config.bounds import Positive, PositiveInt, Range, ShareOrCount, check_bounds
from fl.errors import ConfigError
from fl.strategies.averaging import FedProx
from tests.support.errors import raises_error

if TYPE_CHECKING:
    from decimal import Decimal


@dataclasses.dataclass(frozen=True, slots=True)
class Table:
    clip: Positive | None = None
    momentum: Annotated[float, Range(at_least=0, below=1)] = 0.0
    cohort: ShareOrCount = 2
    max_concurrent_runs: PositiveInt = 1

    def __post_init__(self):
        check_bounds(self, "table.")


@pytest.mark.parametrize(
    ("values", "code", "key"),
    [
        ({"clip": 0.0}, "out_of_range", "table.clip"),
        ({"clip": math.inf}, "not_finite", "table.clip"),
        ({"momentum": 1.0}, "out_of_range", "table.momentum"),
        ({"cohort": 2.0}, "out_of_range", "table.cohort"),
        ({"max_concurrent_runs": 0}, "out_of_range", "table.max_concurrent_runs"),
    ],
)
def test_a_range_is_checked_on_construction_replacement_and_loading(values, code, key):
    valid = Table()
    for build in (lambda: Table(**values), lambda: dataclasses.replace(valid, **values), lambda: load(Table, values)):
        with raises_error(ConfigError, code, key=key):
            build()


def test_a_subclass_inherits_the_range_of_a_redeclared_field_and_may_have_unresolvable_annotations():
    @dataclasses.dataclass(frozen=True)
    class Custom(FedProx):
        proximal_mu: float = 0.5
        price: Annotated[Decimal | None, "EUR"] = None

        def __post_init__(self):
            super().__post_init__()

    assert Custom().proximal_mu == 0.5
    with raises_error(ConfigError, "out_of_range", key="strategy.proximal_mu"):
        Custom(proximal_mu=-1)


def test_checking_a_class_without_ranges_is_an_error():
    with pytest.raises(TypeError):
        check_bounds(object())
