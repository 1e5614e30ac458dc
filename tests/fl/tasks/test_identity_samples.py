"""Samples of identities, and what the centre concludes from them."""

import numpy as np
import pytest
from PIL import Image

from fl.aggregation import data_checks
from fl.data.identities import Examples
from fl.protocol.tags import Tag, has_tag
from fl.tasks.base import Site
from fl.tasks.builtin.images import Images
from fl.tasks.builtin.tabular import Tabular
from fl.tasks.data import fingerprints
from fl.tasks.data.identity_samples import Relation, compare, compare_all, take
from fl.tasks.shards import divide


def sample(identifiers, contents, key=b"k", reading=""):
    return take(Examples(np.array(identifiers, np.uint64), [np.array(contents, np.uint64)], reading), key)


def recorded(read):
    with fingerprints.record(lambda: b"key") as recording:
        read()
    return recording.fingerprint


def warning(before, now, dataset=""):
    lineage = data_checks.Lineage({"a": []}, samples={"a": {"": [before]}})
    return data_checks.split_warning("a", now, "hash", lineage, (), dataset)


@pytest.mark.parametrize("size", [20, 3000])
def test_replaced_identifiers_are_found_in_data_that_has_tripled_and_growth_alone_is_no_alarm(size):
    for seed in range(100):
        key, rows = bytes([seed]), np.arange(3 * size)
        before = sample(rows[:size] // 2, rows[:size], key)
        assert compare(before, sample(rows // 2, rows, key)) is Relation.SAME
        assert compare(before, sample(rows[:size] // 2 + 1, rows[:size], key)) is Relation.REPLACED
        assert compare(before, sample(rows // 2 + 1, rows, key)) in (Relation.REPLACED, Relation.DOUBTFUL)


@pytest.mark.parametrize("values", [2, 400, 4000, 40_000])
def test_examples_that_are_equal_by_chance_rarely_cause_doubt_and_never_certainty(values):
    found = []
    for seed in range(100):
        key, ids, contents = bytes([seed]), np.arange(450), np.random.default_rng(seed).integers(values, size=450)
        before = sample(ids[:300], contents[:300], key)
        found += [compare(before, sample(ids[:300], contents[:300] + 1, key))]
        found += [compare(before, sample(ids[150:], contents[150:], key))]
    assert Relation.REPLACED not in found
    assert found.count(Relation.SAME) >= 190


def test_a_chain_of_versions_relates_data_that_has_rolled_over():
    first, *between, last = (sample(*[np.arange(start, start + 400)] * 2) for start in range(0, 1000, 200))
    assert compare_all(last, frozenset([first, *between])) is Relation.SAME
    assert compare_all(last, frozenset([first, between[-1]])) is Relation.UNRELATED


def test_a_sample_has_one_form_and_shares_nothing_across_keys_or_settings():
    rows = np.arange(500)
    first = sample(rows, rows)
    assert {len(sample([1], [1])), len(sample(rows, rows % 2))} == {len(first)}
    for other in (sample(rows, rows, key=b"other"), sample(rows, rows, reading="other")):
        assert compare(first, other) is Relation.UNRELATED
        assert sum(map(str.__eq__, first, other)) < len(first) / 10
    assert compare(first, first[:-4]) is compare(first, "é") is compare("", "") is Relation.UNRELATED


def test_a_custom_tasks_identifiers_must_remain_unless_the_dataset_is_another():
    def of(names, **site):
        return recorded(lambda: divide(len(names), Site("a", **site), "training", groups=np.array(names)))

    before, replaced = of([f"p{n}" for n in range(99)]), of([f"q{n}" for n in range(99)])
    assert not warning(before, of([f"p{n}" for n in range(50, 200)]))
    assert has_tag(warning(before, replaced), Tag.OVERLAP)
    assert not warning(before, replaced, dataset="other")
    assert has_tag(warning(before, "content:12"), Tag.OVERLAP)
    assert of(range(1, 99)) == of(range(99)) == ""  # so the evaluation set is digested
    assert of(["p", "q", "r", "s", "t"], secret=7) == fingerprints.STABLE


def test_a_table_is_recognised_with_another_filter_and_a_new_category_but_not_with_other_missing_values(tmp_path):
    lines = [f"p{row},{row},{'ab'[row % 2]},{row % 2}" for row in range(99)]
    (tmp_path / "t.csv").write_text("\n".join(["id,x,kind,y", *lines]))

    def of(kinds="ab", **options):
        task = Tabular(
            target="y", classes=(0, 1), columns=("x", "kind"), categories={"kind": list(kinds)}, group="id", **options
        )
        return recorded(lambda: task.train_data(Site("a", data_dir=tmp_path)))

    assert of() == of("cba") == of(filter="x > 40")
    assert has_tag(warning(of(), of(missing_values={"x": [500]})), Tag.UNKNOWN_DATA)


def test_images_are_recognised_in_renumbered_folders(tmp_path):
    def of(name, shift):
        for number in range(24):
            folder = tmp_path / name / "ab"[number % 2] / f"p{(number + shift) % 24}"
            folder.mkdir(parents=True)
            Image.new("L", (8, 8), number).save(folder / "scan.png")
        task = Images(classes=("a", "b"), group="folder", size=8)
        return recorded(lambda: task.train_data(Site("a", data_dir=tmp_path / name)))

    before = of("first", 0)
    assert not warning(before, of("copy", 0))
    assert "other identifiers" in warning(before, of("renumbered", 2))
