"""Records convert to and from the dictionaries of JSON output and released functions."""

import dataclasses
from collections.abc import Sequence

from fl.config.records import as_dict, as_record


@dataclasses.dataclass
class Part:
    size: int


@dataclasses.dataclass
class Whole:
    name: str = dataclasses.field(metadata={"json": "released"})
    first: Part | None = None
    parts: Sequence[Part] = ()


def test_a_record_has_its_released_keys_in_a_dictionary():
    record, values = Whole("a", Part(1), [Part(2)]), {"released": "a", "first": {"size": 1}, "parts": [{"size": 2}]}
    assert list(as_dict(record).items()) == list(values.items())
    assert as_record(Whole, values) == record
    assert as_record(Whole, record) is record


def test_the_dictionary_of_another_release_may_have_more_or_fewer_keys():
    assert as_record(Whole, {"first": None, "newer": 1}) == Whole(None, None, ())
