import numpy as np
import pytest

from fl.data import people_counts


@pytest.mark.parametrize("people", [[], [7], [3, 3], [5, -1, 5, 2**40, -1], ["b", "a", "b"]])
def test_distinct_people_are_counted_once(people):
    assert people_counts.distinct(np.array(people)) == len(set(people))
