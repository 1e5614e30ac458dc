"""A journal's paths follow its state directory, including the absolute ones of earlier releases."""

import shutil

import pytest

from fl.journal import events, stored_paths
from fl.journal.event_log import Journal, load_config, read
from tests.support.stored_paths import occurrences

MODELS = ("models/1.safetensors", "runs/20261126-first/rounds/0003/model.safetensors")


def tables(root):
    return {
        "run": {"name": "trial", "rounds": 1, "seed": 1, "initial_model": f"{root}/{MODELS[0]}"},
        "task": {"name": "own:Task", "files": [f"{root}/held-out.csv"], "path": "/data/site.csv"},
        "measure": {"models": [f"{root}/{model}" for model in MODELS]},
    }


@pytest.fixture
def old(tmp_path):
    for model in MODELS:
        (tmp_path / "old" / model).parent.mkdir(parents=True)
        (tmp_path / "old" / model).touch()
    return tmp_path / "old"


def test_all_paths_in_the_state_directory_follow_it(old, tmp_path):
    Journal.create(old / "runs/trial", stored_paths.for_journal(tables(old), old / "runs/trial")).close()
    assert occurrences(old, old) == []
    new = old.rename(tmp_path / "new")
    assert load_config(new / "runs/trial") == tables(new)


def test_the_absolute_model_paths_of_an_earlier_release_follow_it_too(old, tmp_path):
    Journal.create(old / "runs/trial", tables(old)).close()
    new = old.rename(tmp_path / "new")
    found = load_config(new / "runs/trial")
    assert (found["run"], found["measure"]) == (tables(new)["run"], tables(new)["measure"])


def test_a_missing_model_of_another_centre_is_not_replaced_by_this_centres(old, tmp_path):
    other = shutil.copytree(old, tmp_path / "other")
    Journal.create(old / "runs/trial", stored_paths.for_journal(tables(other), old / "runs/trial")).close()
    shutil.rmtree(other)
    assert load_config(old / "runs/trial") == tables(other)


def test_a_run_can_fail_on_a_file_whose_name_is_not_utf_8(old):
    name = b"caf\xe9.csv".decode(errors="surrogateescape")
    with Journal.create(old / "runs/trial", tables(old)) as journal:
        journal.append(events.RunEnded(status="failed", reason=f"cannot read {name}"))
    *_, last = read(old / "runs/trial")
    assert last.event.reason == r"cannot read caf\udce9.csv"
