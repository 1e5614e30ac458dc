"""What the egress log gets for a personalised model, which stays at the site."""

import pytest

from fl.protocol.operations import Personalise, Train
from tests.support.kept_site import KeptSite, state_after
from tests.support.rounds import hospitals


@pytest.mark.parametrize(("method", "trains"), [("finetune", True), ("ditto", False)])
def test_fine_tuning_is_logged_with_its_rows_and_columns_and_sends_neither(tmp_path, method, trains):
    _, data = hospitals.write_tables(tmp_path / "sites", 60)
    (folder,) = data.values()
    task = {**hospitals.TASK, "missing": "mean"}
    site = KeptSite(tmp_path / "home", task, stays=False, data=folder, personalisation={"method": method})
    model = site.initial_model()
    trained = site.ask(Train(), 1, model, state_after(0))

    reply = site.ask(Personalise(), 1, model, state_after(1))

    assert "age" in trained.release.columns
    read = (trained.num_examples, trained.release.columns) if trains else (None, ())
    assert (reply.release.rows, reply.release.columns) == read
    assert (reply.release.protection, reply.num_examples) == ("none", 0)
    assert not reply.arrays
