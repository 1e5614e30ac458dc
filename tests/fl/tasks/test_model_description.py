"""The description that a site stores beside a personalised model."""

import base64
import json

import numpy as np
import pytest

from fl.data.access import DataAccess
from fl.errors import ConfigError
from fl.tasks import Site, TrainingConfig
from fl.tasks.builtin.digits import Digits
from fl.tasks.interface.state import SiteState
from fl.tasks.personalisation.description import RESULT, read_description, save_description

pytestmark = pytest.mark.guarantee

ACCESS_OF_0_5 = {
    "dataset": "sepsis",
    "id_column": "pid",
    "budget": "",
    "is_confined": True,
    "is_strict": True,
    "min_cell": 5,
    "is_masked": False,
    "invalid_rows": "refuse",
    "model_dirs": [],
}
ENCODED = base64.urlsafe_b64encode(json.dumps(ACCESS_OF_0_5).encode()).decode()


def test_a_description_of_an_earlier_release_keeps_what_decides_the_evaluation_set():
    state = SiteState()
    save_description(Digits(), Site("a", state=state), TrainingConfig())
    fields = json.loads(state.results[RESULT]["json"].tobytes()) | {"access": ENCODED}
    stored = {RESULT: {"json": np.frombuffer(json.dumps(fields).encode(), np.uint8)}}
    expected = DataAccess(dataset="sepsis", id_column="pid", is_confined=True, min_cell=5)
    assert read_description(SiteState(read_result=stored.get)).site.access == expected


def test_a_task_ignores_no_unknown_restriction():
    with pytest.raises(ConfigError, match="is_strict"):
        DataAccess.decode(ENCODED)
