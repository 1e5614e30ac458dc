"""Adapters on a frozen language model, in a private run."""

import numpy as np
import pytest

from fl.tasks import TrainingConfig
from fl.tasks.per_example import sums
from fl.tasks.trainer.loop import initial_arrays
from simulations import simulate
from tests.fl.tasks.builtin.test_text import CLASSIFY, SITE, WRITE, options, place, task_in  # noqa: F401
from tests.fl.workflows.test_private import config


@pytest.mark.extended
@pytest.mark.parametrize("kind", [{"base": "bert", **CLASSIFY}, WRITE])
def test_adapters_learn_from_hidden_patients(place, tmp_path, kind):  # noqa: F811
    task = task_in(place, **kind)
    summed = sums.sum_gradients(
        task, initial_arrays(task, 1, with_frozen=False), SITE, TrainingConfig(), clip=0.01, seed=1
    )
    assert 1 < np.linalg.norm(summed.vector) <= summed.num_examples
    privacy = {"epsilon": 4, "protects": "patient"} | (
        {"metric_limits": {"clipped_loss": 5.0}} if kind is WRITE else {}
    )
    what = config(1, task={"name": "text", **options(place, **kind, group="who")}, privacy=privacy)
    assert simulate(what, tmp_path / "run", exact=True).rounds[1].committed.num_examples == 12
