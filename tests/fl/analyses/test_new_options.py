"""A subclass cannot redefine a reserved option, and an unset option changes no digest."""

import dataclasses
import functools

import pytest

from fl.analyses.glm import GLM
from fl.config import load, to_dict
from fl.errors import ConfigError
from fl.tasks.builtin.row_filter import built_in_option
from fl.tasks.builtin.tabular import Tabular

OPTIONS = {"target": "y", "columns": ["x"]}


def own(task):
    return "own"


@pytest.mark.parametrize(("base", "key"), [(Tabular, "filter"), (GLM, "filter"), (GLM, "formula"), (GLM, "by_site")])
def test_a_subclass_that_redefines_a_reserved_option_is_refused(base, key):
    bodies = [{key: value} for value in (own, property(own), functools.cached_property(own), "own")]
    for body in (*bodies, {"__annotations__": {key: str}}):
        with pytest.raises(ConfigError, match=f"Custom.{key} redefines the built-in option task.{key}"):
            type("Custom", (base,), body)
        with pytest.raises(ConfigError, match=f"Mixin.{key} redefines"):
            type("Custom", (base, type("Mixin", (), body)), {})


def test_a_name_is_free_if_the_base_class_has_no_such_option():
    @dataclasses.dataclass(frozen=True, kw_only=True)
    class Custom(Tabular):
        formula: str = "H2O"

    task = load(Custom, OPTIONS | {"formula": "CO2"})
    assert (task.formula, built_in_option(task, "formula")) == ("CO2", None)


def test_unset_options_are_not_part_of_a_fit_in_the_ledger():
    new = {"filter", "formula", "contrasts", "by_site", "weights", "trials", "firth"}
    assert not new & to_dict(load(GLM, OPTIONS)).keys()
