"""Writes privacy-costs.json: the privacy cost of Gaussian mechanisms according to an independent accountant.

dp-accounting needs an older attrs than the project, so run it in a separate environment::

    python -m venv /tmp/accountant && /tmp/accountant/bin/pip install dp-accounting==0.6.0
    /tmp/accountant/bin/python tests/vectors/make_privacy_costs.py
"""

import importlib.metadata
import json
from pathlib import Path

from dp_accounting import GaussianDpEvent, NeighboringRelation, SelfComposedDpEvent
from dp_accounting.pld import PLDAccountant
from dp_accounting.rdp import RdpAccountant

NOISE, ANSWERS, DELTAS = (2.0, 5.0, 9.0, 20.0, 60.0), (1, 10, 60, 300), (1e-3, 1e-5, 1e-8)
ORDERS = [1 + 1.02**power for power in range(-250, 480)]
"""The Rényi orders; denser than the accountant's defaults, whose gaps add up to 0.01."""


def epsilon(accountant, noise, answers, delta):
    return accountant.compose(SelfComposedDpEvent(GaussianDpEvent(noise), answers)).get_epsilon(delta)


rows = [
    {
        "noise_multiplier": noise,
        "answers": answers,
        "delta": delta,
        "renyi": round(epsilon(RdpAccountant(ORDERS, NeighboringRelation.REPLACE_SPECIAL), noise, answers, delta), 6),
        "exact": round(epsilon(PLDAccountant(NeighboringRelation.REPLACE_SPECIAL), noise, answers, delta), 6),
    }
    for noise in NOISE
    for answers in ANSWERS
    for delta in DELTAS
    if answers / noise**2 < 20
]
made_by = f"dp-accounting {importlib.metadata.version('dp-accounting')}"
Path(__file__).with_name("privacy-costs.json").write_text(
    json.dumps({"made_by": made_by, "rows": rows}, indent=1) + "\n"
)
