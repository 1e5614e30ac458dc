"""Checks of the results, the privacy ledgers and the logs. Each yields one line for each problem."""

import collections
import json

import numpy as np
from safetensors.numpy import load_file

from edge.home import Home
from fl.journal.event_log import load_state
from fl.privacy.ledger import Ledger, ledger_path
from tests.support import egress
from tests.support.soak.schedule import SITES
from tests.support.soak.workloads import EPSILON, events_of, read_lines

SECURE_TOLERANCE = 1e-5
"""Allows for stochastic rounding. A lost round or site changes a parameter by over 1e-3."""


def check_state(client, name):
    """Ask the centre, because a failure in the scheduler is not in the run's journal."""
    run = client.run(name)
    if run.row.state != "completed":
        yield f"it is {run.row.state} at the centre: {run.reason or run.row.words}"


def check_result(kind, journal, twin):
    """Compare a run with its undisturbed twin, as far as docs/reference/journal.md promises."""
    ended = load_state(journal).ended  # also verifies the hash chain
    if ended is None:
        yield "it did not complete: its journal has no end"
    elif ended.status != "completed":
        yield f"it did not complete, but {ended.status}: {ended.reason}"
    elif kind == "analysis":
        if _estimates(journal) != _estimates(twin):
            yield "its estimates differ from the twin's"
    elif kind != "app" and _rounds(journal) != _rounds(twin):  # an app's repeated message is a round of its own
        yield f"its rounds and their sites are {_rounds(journal)}, but the twin's are {_rounds(twin)}"
    elif kind.startswith("private"):  # the noise is never reproducible
        if not _epsilon(twin) <= _epsilon(journal) <= EPSILON:
            yield f"its ε of {_epsilon(journal)} is not between the twin's {_epsilon(twin)} and the budget"
        if not np.isfinite(_model(journal)).all():
            yield "its model is not finite"
    else:
        difference = np.abs(_model(journal) - _model(twin)).max()
        if not difference <= (SECURE_TOLERANCE if kind in ("secure", "script") else 0):
            yield f"its model differs from the twin's by {difference:g}"
        if kind == "script":
            yield from _check_evidence(load_state(journal).evidence, load_state(twin).evidence)


def _check_evidence(evidence, twin):
    """The intervals and the comparison with the local models cover all sites, and have the twin's figures."""

    def figures(of):
        loss, compared = of.intervals.models[0]["loss"], of.baseline.metrics["loss"]
        return [loss.lower, loss.upper, compared.federated, compared.local, compared.num_sites]

    if evidence is None or evidence.sites != SITES or evidence.intervals.cause or evidence.baseline.cause:
        yield f"its final figures are incomplete: {evidence}"
    elif not np.allclose(figures(evidence), figures(twin), rtol=0, atol=10 * SECURE_TOLERANCE):
        yield f"its final figures are {figures(evidence)}, but the twin's are {figures(twin)}"


def check_charges(site, journals):
    """Each private reply that the centre has, or that left the site, has a charge that the centre counts too."""
    path = ledger_path(Home(site).secagg)
    Ledger(path).read()  # verifies the hash chain and the head
    charges = [line for line in read_lines(path) if "rho" in line]
    sent = _sent(site)
    for journal in journals:
        run_id = load_state(journal).run_id
        charged = collections.Counter(charge["round"] for charge in charges if charge["run"] == run_id)
        needed = _received(journal, site.name, "update_landed", "sum_landed")
        # Each masked reply has fresh noise. An unmasked one is stored, and is repeated for free.
        needed |= collections.Counter(e["round"] for e in sent[journal.name] if e["protection"] == "masked+noised")
        if missing := needed - charged:
            yield f"{journal.name} lacks charges for the rounds {sorted(missing)}"
        counted = collections.Counter(event["round"] for event in events_of(journal, "privacy_paid"))
        if uncounted := charged - counted:
            yield f"the centre's ε of {journal.name} lacks charges for the rounds {sorted(uncounted)}"


def check_egress(site, journals):
    """The log verifies, has found no gap or rollback, and has each reply that the centre has."""
    for text, _ in egress.findings(Home(site)):
        yield text
    for entry in egress.entries(Home(site), "rollback"):
        yield entry["reason"]
    sent = _sent(site)
    for journal in journals:
        received = _received(journal, site.name, "update_landed", "sum_landed", "evaluation_landed", "sum_recorded")
        logged = sum(entry["protection"] != "none" for entry in sent[journal.name])
        if logged < received.total():
            yield f"{journal.name} received {received.total()} results, but the log has {logged}"


def check_audit(client, journals):
    """The log verifies, and has one submission and one completion of each run."""
    verified = client.verify_audit()
    if not verified.holds:
        yield verified.problem
    # The scheduler records a further run.start for each ServerApp.
    rows = [row for row in client.audit() if (row.action, row.via) != ("run.start", "controller")]
    counts = collections.Counter((row.action, row.subject) for row in rows)
    for journal in journals:
        for action in ("run.start", "run.complete"):
            if counts[action, journal.name] != 1:
                yield f"{journal.name} has {counts[action, journal.name]} records of {action}"


def _sent(site):
    by_run = collections.defaultdict(list)
    for entry in egress.entries(Home(site)):
        if entry["outcome"] == "sent":
            by_run[entry["run"]].append(entry)
    return by_run


def _received(journal, site, *names):
    """Count by round the events that contain a result of the site."""
    own = [event for event in events_of(journal, *names) if site in event.get("survivors", [event.get("site")])]
    return collections.Counter(event.get("round") for event in own)


def _rounds(journal):
    survivors = {event["round"]: event["survivors"] for event in events_of(journal, "round_closed")}
    return [(event["round"], survivors[event["round"]]) for event in events_of(journal, "round_committed")]


def _model(journal):
    tensors = load_file(max(journal.glob("rounds/*/model.safetensors")))
    return np.concatenate([tensors[name].ravel() for name in sorted(tensors)])


def _estimates(journal):
    result = json.loads((journal / "measured.json").read_text())
    return result["sites"], result["tables"]


def _epsilon(journal):
    return events_of(journal, "privacy_paid")[-1]["epsilon"]
