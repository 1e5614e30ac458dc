"""Records a site's fits in its ledger: each is one query, with one specification and a limited number of sums.

The site counts the distinct steps that it has answered, and ignores the centre's numbering. The ledger keeps only the
latest fits. One that it has dropped, or whose rows have changed, counts as a new query.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

from fl.analyses.cox import Cox
from fl.analyses.glm import GLM
from fl.analyses.query import AnalysisQuery
from fl.arrays import I64
from fl.config import to_dict
from fl.config.task_specs import stored_name
from fl.policy import analysis_checks
from fl.policy.data import digest_of
from fl.policy.request import DecodedRequest
from fl.secagg.driver import lock_ledger
from fl.secagg.errors import PolicyError
from fl.secagg.ledger import FitEntry
from fl.secagg.storage import load_ledger, save_ledger

MAX_FITS, MAX_STEPS = 32, 2048
"""The ledger drops its oldest fits beyond these totals, but never the current one."""

DIGEST_CHARS = 32


def hashed_options(task: object) -> dict[str, Any]:
    """Return a task's options as the digests in ledgers have them: those of a regression always include ``robust``."""
    return {"robust": False, **to_dict(task)} if isinstance(task, GLM | Cox) else to_dict(task)


def record(job: DecodedRequest, answer_P: I64, path: Path) -> None:
    """Enter a sum in the ledger before it is sent. Repeating an identical step on the same rows changes nothing.

    Raises:
        PolicyError: If the specification has changed, or the fit's sums or the day's queries are used up.
    """
    task, site, query = job.task, job.site, job.query
    assert isinstance(query, AnalysisQuery)
    name = stored_name(type(task))
    specification = _digest(task=name, options=hashed_options(task), split=site.split, dataset=site.access.dataset)
    key, rows = _digest(fit=query.fit), _digest(**query.read(answer_P))
    step = _digest(step=query.step, arguments=query.arguments, arrays=query.arrays)
    max_sums = analysis_checks.max_sums(job)
    with lock_ledger(path):
        ledger = load_ledger(path)
        entry = ledger.fits.pop(key, None)
        if entry and entry.specification != specification:
            raise PolicyError("the task's options, the split or the dataset differ from those of the fit's first sum")
        if entry is None or entry.rows != rows:
            # The ledger may have dropped this fit today, so the daily count must not recognise it.
            for _ in query.covered(analysis_checks.analysis(job)):
                job.policy.data.count_in(ledger, os.urandom(DIGEST_CHARS // 2).hex())
            entry = FitEntry(specification=specification, rows=rows)
        elif max_sums is None or step in entry.steps:
            return
        if max_sums:
            analysis_checks.check_sums(job, len(entry.steps) + 1)
            entry.steps.append(step)
        fits = ledger.fits
        while fits and (len(fits) >= MAX_FITS or sum(len(it.steps) for it in (entry, *fits.values())) > MAX_STEPS):
            del fits[next(iter(fits))]
        fits[key] = entry
        save_ledger(path, ledger)


def _digest(**facts: object) -> str:
    return digest_of(facts)[:DIGEST_CHARS]
