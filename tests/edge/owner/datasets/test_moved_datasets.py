"""Data in a site's state directory stays usable after that directory is moved."""

from edge.home import Home
from edge.owner import datasets
from edge.owner.datasets import dataset_edits
from tests.support.stored_paths import occurrences


def test_current_and_removed_datasets_follow_the_state_directory(tmp_path):
    old = Home(tmp_path / "old")
    for name in ("heart", "lung"):
        (old.path / "data" / name).mkdir(parents=True)
    old.site_file.write_text('id = "oslo"\ngateways = ["127.0.0.1:9"]\ndata_dir = "$STATE_DIR/data"\n')
    for name in ("heart", "lung"):
        dataset_edits.add(old, name, old.path / "data" / name, {"population": name})
    dataset_edits.remove(old, "lung")
    assert occurrences(old.path, old.path) == []

    new = Home(old.path.rename(tmp_path / "new"))
    assert new.site().data_dir == new.path / "data"
    assert datasets.load(new)["heart"].path == new.path / "data" / "heart"
    again, _ = dataset_edits.add(new, "renamed", new.path / "data" / "lung", {})
    assert again.population == "lung"  # the same files are charged to the same privacy budget
