"""Local fine-tuning (Wang et al. 2019, "Federated Evaluation of On-device Personalization").

After the last round, each site trains the final global model on its own training set, and keeps the result.
"""

from __future__ import annotations

from fl.arrays import Arrays
from fl.tasks.personalisation.base import LocalTraining, Method


class FineTuning(Method):
    """Trains all tensors that are not frozen."""

    def personalised_tensors(self, work: LocalTraining, local: Arrays) -> Arrays | None:
        _, trained = work.for_personalised_model().run(local, None)
        return trained
