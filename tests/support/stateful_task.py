"""A task whose state and update depend on every round that the state has seen. It is bundled with runs."""

import dataclasses
import math
import time

import numpy as np
import torch

from fl.tasks import current_site
from fl.tasks.builtin.digits import Digits


@dataclasses.dataclass(frozen=True)
class History(Digits):
    """Keeps the list of its rounds. ``spoiled`` names a site and a round whose update the centre must reject."""

    spoiled: str = ""
    ballast_bytes: int = 0
    """Further state, such as enough for a task pod to keep it."""

    def fit(self, model, data, training, seed):
        site = current_site()
        rounds = [*(site.state.get("history") or {"rounds": []})["rounds"], site.round]
        site.state.put("history", {"rounds": np.array(rounds, np.int64)})
        if self.ballast_bytes:
            site.state.put("ballast", {"bytes": np.zeros(self.ballast_bytes, np.uint8)})
        if site.data_dir and (hold := site.data_dir.parent / f"hold-{site.round}").exists():
            hold.with_name(f"reached-{site.round}").touch()
            while hold.exists():
                time.sleep(0.02)
        step = math.nan if self.spoiled == f"{site.id} {site.round}" else 1e-3 * math.log(sum(2.0**r for r in rounds))
        with torch.no_grad():
            for parameter in model.parameters():
                parameter += step
        return {"loss": 1.0}


def history_in(versions):
    """The rounds that the last version that the centre named has seen."""
    return list((versions.latest().get("history") or {"rounds": []})["rounds"])


def aggregated_rounds(state, site):
    """The rounds that aggregated a site's update on time, according to a run's journal."""
    return [
        number
        for number, entry in sorted(state.rounds.items())
        if entry.committed and site in entry.closed.survivors and (entry.sum or not entry.landed[site].late_from)
    ]
