"""Options that are newer than 0.2.0 change nothing for classes and run files that do not use them."""

import dataclasses
import functools

import pytest

from fl.analyses.glm import GLM
from fl.config import load, to_dict
from fl.errors import ConfigError
from fl.tasks.builtin.tabular import Tabular

OPTIONS = {"target": "y", "columns": ["x"]}


def own(task):
    return "own"


@pytest.mark.parametrize(("base", "key"), [(Tabular, "filter"), (GLM, "filter"), (GLM, "formula"), (GLM, "by_site")])
@pytest.mark.parametrize("decorate", [lambda cls: cls, dataclasses.dataclass(frozen=True, kw_only=True)])
def test_a_subclass_keeps_its_own_attribute(base, key, decorate):
    for value in (own, property(own), functools.cached_property(own), "own"):
        parent, mixin = type("Parent", (base,), {key: value}), type("Mixin", (), {key: value})
        for bases, body in [((base,), {key: value}), ((parent,), {}), ((base, mixin), {})]:
            cls = decorate(type("Custom", bases, body))
            task = dataclasses.replace(load(cls, OPTIONS))
            assert (getattr(task, key)() if value is own else getattr(task, key)) == "own"
            assert to_dict(task) == to_dict(load(base, OPTIONS))
            with pytest.raises(ConfigError, match="unknown key"):
                load(cls, OPTIONS | {key: "x > 1"})


def test_a_subclass_keeps_its_own_field():
    @dataclasses.dataclass(frozen=True, kw_only=True)
    class Custom(GLM):
        filter: str = "low pass"

    task = load(Custom, OPTIONS | {"filter": "high pass"})
    assert (task.filter, task.source().filter) == ("high pass", None)


def test_unset_options_are_not_part_of_a_fit_in_the_ledger():
    new = {"filter", "formula", "contrasts", "by_site", "weights", "trials", "firth"}
    assert not new & to_dict(load(GLM, OPTIONS)).keys()
