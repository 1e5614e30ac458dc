"""Which requests of a personalised run meet the protection that its centre has declared."""

from fl.protocol.operations import EvaluatePersonalised, Personalise
from fl.protocol.protection import MinimumProtection


def test_building_a_personalised_model_needs_no_mask_but_its_metrics_do():
    building = Personalise().request(round=0, attempt=1, seed=1)
    evaluating = EvaluatePersonalised().request(round=0, attempt=1, seed=1)
    assert MinimumProtection(masked=True).is_met_by(building)
    assert not MinimumProtection(masked=True).is_met_by(evaluating)
    assert not MinimumProtection(masked=True, epsilon=1.0, delta=1e-5).is_met_by(building)
