from __future__ import annotations

import subprocess
import sys

from hypothesis import given
from hypothesis import strategies as st

from fl.seeding import derive, generator

purposes = st.lists(st.one_of(st.integers(-(2**40), 2**40), st.text(st.characters(codec="utf-8"), max_size=8)))


def test_seeds_never_change_between_versions_or_machines():
    # Recorded once (the second with sha256sum): a journal that is resumed years later draws the same cohorts.
    assert derive(0) == 3456079177858693020
    assert derive(7, "cohort", 1) == 267868113808164375
    assert generator(7, "cohort", 1).integers(0, 1000, 5).tolist() == [833, 368, 979, 121, 243]


def test_seeds_do_not_depend_on_the_process():
    program = "from fl.seeding import derive; print(derive(42, 'site', 'hospital', 3))"
    for hash_seed in ("1", "2"):
        child = subprocess.run(
            [sys.executable, "-c", program],
            env={"PYTHONHASHSEED": hash_seed},
            capture_output=True,
            text=True,
            check=True,
        )
        assert int(child.stdout) == derive(42, "site", "hospital", 3)


@given(seed=st.integers(0, 2**64), purpose=purposes)
def test_a_seed_has_63_bits(seed, purpose):
    assert 0 <= derive(seed, *purpose) < 2**63
    assert derive(seed, *purpose) == derive(seed, *purpose)


@given(one=st.tuples(st.integers(0, 9), purposes), other=st.tuples(st.integers(0, 9), purposes))
def test_another_purpose_is_another_seed(one, other):
    same = (one[0], one[1]) == (other[0], other[1])
    separators = any("\x1f" in part for _, purpose in (one, other) for part in purpose if isinstance(part, str))
    assert (derive(one[0], *one[1]) == derive(other[0], *other[1])) == same or separators


def test_types_and_boundaries_of_purpose_parts_change_the_seed():
    assert len({derive(1, "a", 1), derive(1, "a", "1"), derive(1, "a1"), derive(1, "a", ""), derive(1, 1, "a")}) == 5


def test_generators_match_for_the_same_purpose_and_differ_otherwise():
    assert generator(1, "split").random(4).tolist() == generator(1, "split").random(4).tolist()
    assert generator(1, "split").random(4).tolist() != generator(1, "noise").random(4).tolist()
