"""A loaded dataset is dropped after a change of a single example, however large the dataset is."""

import collections
import dataclasses
import types

import numpy as np
import pandas as pd
import pytest
import scipy.sparse
import torch
from PIL import Image

import fl
from fl.tasks.user_code.snapshots import stored_examples
from fl.tasks.user_code.snapshots.first_state import DataSnapshot

COUNT = 30_000
INDEX = 20_002


@dataclasses.dataclass(slots=True)
class Example:
    label: float


def many(create):
    return lambda: [create() for _ in range(COUNT)]


def read_only():
    array = np.zeros((COUNT, 8))
    array.flags.writeable = False
    return array


CHANGES = {
    "a large array": (lambda: np.zeros((COUNT, 200), np.float32), "x[INDEX, 7] = 1"),
    "an array by columns": (lambda: np.zeros((COUNT, 20), order="F"), "x[INDEX, 7] = 1"),
    "long rows": (lambda: np.zeros((2, 1, 200_000)), "x[1, 0, INDEX] = 1"),
    "a tensor through NumPy": (lambda: torch.zeros(COUNT, 200), "x.numpy()[INDEX, 7] = 1"),
    "a type that NumPy lacks": (lambda: torch.zeros(COUNT, 20, dtype=torch.bfloat16), "x.data[INDEX, 7] = 1"),
    "a read-only view": (read_only, "x.flags.writeable = True; x[INDEX, 7] = 1"),
    "small arrays": (many(lambda: (np.zeros(3), 1)), "x[INDEX][0][1] = 1"),
    "a tensor's data": (many(lambda: torch.zeros(3)), "x[INDEX].data = torch.ones(3)"),
    "images": (many(lambda: Image.new("L", (2, 2))), "x[INDEX].putpixel((1, 1), 9)"),
    "a replaced field": (many(lambda: {"input": np.zeros(3)}), "x[INDEX]['input'] = np.ones(3)"),
    "tokens": (many(lambda: [0] * 40), "x[INDEX][39] = 1"),
    "a moved token": (many(lambda: [0] * 4), "x[INDEX].append(x[INDEX + 1].pop())"),
    "slots": (many(lambda: Example(0.0)), "x[INDEX].label += 1"),
    "attributes": (many(lambda: types.SimpleNamespace(label=0)), "x[INDEX].label += 1"),
    "short lists": (lambda: [[[np.zeros(1)] for _ in range(60)] for _ in range(60)], "x[59][59][0] += 1"),
    "a data frame": (lambda: pd.DataFrame({"a": np.zeros(COUNT), "b": "text"}), "x.loc[INDEX, 'a'] = 1"),
    "an array of arrays": (lambda: np.array([np.zeros(n % 3 + 1) for n in range(COUNT)], object), "x[INDEX][0] = 1"),
    "a tokenizer's result": (lambda: collections.UserDict(ids=many(lambda: [0])()), "x['ids'][INDEX][0] = 1"),
    "a sparse matrix": (lambda: scipy.sparse.eye(COUNT, format="csr"), "x.data[INDEX] = 2"),
}


class Empty(fl.Task):
    model = train_data = evaluation_data = None


class Data(torch.utils.data.Dataset):
    def __init__(self, examples):
        self.examples = examples


def snapshot_of(examples, **arguments):
    return DataSnapshot(Data(examples), Empty(), is_evaluated=False, **arguments)


@pytest.mark.parametrize(("create", "change"), CHANGES.values(), ids=CHANGES)
def test_a_change_of_one_example_is_noticed(create, change):
    examples = create()
    snapshot = snapshot_of(examples)
    assert snapshot.reset()
    exec(change, globals() | {"x": examples})
    assert not snapshot.reset()


def test_a_cache_stays_until_one_of_its_examples_changes():
    cache = {}
    snapshot = snapshot_of(cache)
    cache.update(enumerate(many(lambda: np.zeros(3))()))
    assert snapshot.reset()
    assert snapshot.reset()
    assert len(cache) == COUNT
    cache[INDEX] += 1
    assert snapshot.reset()
    assert not cache


def test_mapped_files_are_hashed_only_if_they_can_differ_from_the_file(tmp_path, monkeypatch):
    np.save(path := tmp_path / "rows.npy", np.zeros(stored_examples.LARGE_BYTES, np.uint8))
    private = np.load(path, mmap_mode="c")
    snapshot = snapshot_of(private)
    private[INDEX] = 1
    assert not snapshot.reset()
    monkeypatch.delattr(stored_examples, "_pieces")
    assert snapshot_of(np.load(path, mmap_mode="r")[:9]).reset()
    assert snapshot_of(np.frombuffer(memoryview(np.load(path, mmap_mode="r")), np.uint8)).reset()


def test_a_dataset_that_simulated_sites_share_is_not_hashed_for_each(monkeypatch):
    shared = np.zeros((COUNT, 8))
    monkeypatch.delattr(stored_examples, "_pieces")
    assert snapshot_of([shared, torch.from_numpy(shared)], shared={id(shared): shared}).reset()
