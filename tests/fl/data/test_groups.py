"""No split or partition separates the examples of a group."""

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fl.data.groups import Groups
from fl.data.partitioning import split
from fl.errors import ConfigError, TaskError
from fl.tasks import Site
from fl.tasks.shards import divide, partition

people = st.lists(st.integers(0, 30), min_size=2, max_size=120).map(np.array)


@settings(deadline=None, max_examples=100)
@given(people, st.sampled_from(["iid", "dirichlet", "quantity"]), st.integers(1, 4), st.integers(0, 99))
def test_no_split_separates_a_group(of, kind, sites, seed):
    labels = np.arange(len(of)) % 3
    number = len(np.unique(of))
    if number < sites:
        with pytest.raises(ConfigError, match=f"{number} groups are too few for {sites} sites"):
            split(labels, sites, kind, seed, groups=of)
        return
    at_sites = [
        split(labels, sites, kind, seed, groups=of),
        [partition(len(of), Site("s", partition_id=place, num_partitions=sites), groups=of) for place in range(sites)],
    ]
    if len(divide(len(of), Site("s"), "evaluation", groups=of)) == len(of):  # possible with very few groups
        with pytest.raises(TaskError, match="all of its examples are in the evaluation set"):
            divide(len(of), Site("s"), "training", groups=of)
    else:
        at_sites.append([divide(len(of), Site("s"), part, groups=of) for part in ("training", "evaluation")])
    for parts in at_sites:
        assert np.array_equal(np.sort(np.concatenate(parts)), np.arange(len(of)))
        assert sum(len(np.unique(of[part])) for part in parts) == number
        assert all(np.array_equal(part, np.sort(part)) for part in parts)


def test_a_fifth_of_the_groups_is_held_out():
    kept = divide(1000, Site("s", split="position"), "evaluation", groups=np.arange(1000) // 10)
    assert len(kept) == 200


def test_groups_of_one_are_divided_as_examples_are():
    names = np.array([f"p{number}" for number in range(50, 0, -1)])
    for part in ("training", "evaluation"):
        for site in (Site("s"), Site("s", split="position")):
            assert np.array_equal(divide(50, site, part, groups=names), divide(50, site, part, keys=names))


def test_a_group_has_the_label_of_most_of_its_examples():
    groups = Groups(np.array(["b", "a", "b", "b", "a", "c"]))
    assert groups.labels(np.array([1, 2, 0, 1, 0, 5])).tolist() == [1, 0, 5]
    assert groups.examples([0, 2]).tolist() == [0, 2, 3, 5]
