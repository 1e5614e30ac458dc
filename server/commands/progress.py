"""Formats a run's progress for the terminal, as log lines or as a table. Used by ``fl demo`` and ``fl run``."""

from __future__ import annotations

from typing import Any

from rich.table import Table

from fl import console
from fl.causes import DECLINED, Cause
from fl.journal import events
from fl.journal.state import Record, RoundState, RunState
from fl.metrics import CLIPPED_LOSS, main_metric
from fl.protocol.approval import DECIDED, is_pending, pending_causes
from fl.report import formatting
from fl.report.summary import RunSummary

AFTER_STAGE = {
    "advertise": "dealing shares",
    "share": "training, masked",
    "mask": "agreeing on the survivors",
    "agree": "unmasking the sum",
    "unmask": "folding",
}
"""The activity that follows each stage of secure aggregation."""

_STATE_LABELS = {"folding": "aggregating"}
"""Display names of round states whose JSON values are fixed."""


def line(record: Record) -> str | None:
    """Return the progress line for a journal record; ``None`` if the record is not shown."""
    match record.event:
        case events.ModelInitialised() as event:
            text = f"initial model of {event.parameters:,} parameters from {event.source}"
            if event.local_tensors:
                local = formatting.plural(event.local_tensors, "local tensor")
                text += f" (and {local}, so metrics are those of the personalised models)"
            if not event.base:
                return text
            sent, base_size = console.human_bytes(4 * event.parameters), console.human_bytes(event.base_bytes)
            return f"{text}: {sent} are exchanged, a frozen base of {base_size} is not (sha256 {event.base[:16]})"
        case events.RoundAbandoned() as event if event.cause in DECLINED:
            return f"round {event.round}: masking again, because {event.because}"
        case events.RoundAbandoned() as event:
            sites = formatting.plural(event.landed, "site")
            return f"round {event.round}: {sites} answered, {event.quorum} needed; trying again"
        case events.ReplyFailed() as event:
            return f"round {event.round}: {event.site} failed: {event.reason}"
        case events.SiteWaits() as event if event.attempt == 0 and is_pending(event.cause):
            why = pending_causes(event.reason)
            line = f"waiting for approval by {event.site}{why and ': '}{why}"
            return line if event.until_s > record.time.timestamp() else None
        case events.SiteWaits() as event if event.cause is Cause.DECIDED:
            return f"{event.site}: {DECIDED}"
        case events.SiteWaits() as event:
            return f"round {event.round}: {event.site} is waiting: {event.reason}"
        case events.DataChecked() as event if event.warnings:
            return "\n".join(f"warning: {event.site}{': ' * bool(event.site)}{warning}" for warning in event.warnings)
        case events.RoundClosed() as event:
            late = f", without {', '.join(event.missing)}" if event.missing else ""
            return f"round {event.round}: {formatting.plural(len(event.survivors), 'site')}{late}"
        case events.Evaluated() as event:
            return f"round {event.round}: {_words(event.metrics)} at {_place(event)}"
        case events.AurocCorrected() as event:
            return f"round {event.round}: {_words({'auroc': event.auroc})} at the sites, corrected for merged bins"
        case events.Personalised() as event:
            stored = f"personalised models stored at {formatting.plural(len(event.survivors), 'site')}"
            return f"{stored}: {_words(event.metrics)}" if event.metrics else stored
        case events.StoppedEarly() as event:
            return f"round {event.round} is the last, because {event.metric} no longer improves"
        case events.BaselineTrained() as event:
            return f"local baselines: round {event.round} of {event.rounds}"
        case events.ContinuedWithout() as event:
            return f"{event.user} chose to finish without waiting for {formatting.names(event.sites)}"
        case events.RunEnded() as event:
            return f"run {event.status}: {event.reason}"
        case _:
            return None


def table(state: RunState, *, title: str | None = None) -> Table:
    """Return a table with one row per round."""
    rounds = {number: round_facts(state.rounds[number]) for number in sorted(state.rounds)}
    measured = (name for name in ("loss", CLIPPED_LOSS) if any(it.get(name) is not None for it in rounds.values()))
    losses = list(measured) or ["loss"]
    rows = []
    for number, facts in rounds.items():
        notes = dict.fromkeys(facts.get("from_training", ()), " (training)")
        notes |= dict.fromkeys(facts.get("from_sites", ()), " (sites)")
        has_sites = bool(facts["cohort"])  # round 0 only evaluates the initial model
        row = (
            str(number),
            f"{facts['survivors']}/{facts['cohort']}" if has_sites else "",
            _STATE_LABELS.get(facts["state"], facts["state"]),
            *("" if facts.get(it) is None else formatting.decimals(facts[it]) + notes.get(it, "") for it in losses),
            ""
            if facts["accuracy"] is None
            else formatting.metric("accuracy", facts["accuracy"]) + notes.get("accuracy", ""),
            console.human_bytes(facts["received_bytes"]) if has_sites or facts["received_bytes"] else "",
        )
        rows.append(row)
    columns = ("round", "sites", "state", *losses, "accuracy", "received")
    return console.Table(columns, rows, text_columns=frozenset({columns.index("state")})).to_rich(title=title)


def print_warnings(summary: RunSummary) -> None:
    """Print all warnings about a run, for a reader who did not see it start."""
    for warning in filter(None, [summary.scaling_warning, *summary.warning_lines()]):
        console.warn(warning)
    for caveat in summary.caveats:
        line = f"{caveat.what[0].lower()}{caveat.what[1:]}: {caveat.why}"
        if caveat.level == "note":
            console.say(f"note: {line}")
        else:
            console.warn(line)


def print_evidence(summary: RunSummary) -> None:
    """Print a run's intervals and its comparison with the local baselines, if it has any."""
    if summary.evidence:
        from fl.report.evidence import tables

        tables.print_evidence(summary.evidence)


def round_facts(entry: RoundState) -> dict[str, Any]:
    """Return a round as JSON data: round, state, cohort, survivors, received_bytes, loss, accuracy and all metrics.

    The loss and the accuracy are the centre's if it evaluated the round, and otherwise the sites'. ``from_sites`` lists
    those that the centre's evaluation lacks, and ``from_training`` those that only training measured. A private run
    also has the sites' ``clipped_loss``.
    """
    metrics = {place: dict(evaluated.metrics) for place, evaluated in entry.evaluated.items()}
    shown = metrics.get("centre") or metrics.get("sites") or {}
    trained = dict(entry.committed.metrics) if entry.committed else {}
    survivors = entry.closed.survivors if entry.closed else tuple(entry.landed)
    scores, training_scores = (_app_scores(shown), _app_scores(trained)) if entry.phase else (shown, trained)
    site_scores = _app_scores(metrics.get("sites", {})) if entry.phase else metrics.get("sites", {})
    from_sites = [name for name in ("loss", "accuracy") if name in site_scores and name not in scores]
    scores = site_scores | scores
    from_training = [name for name in ("loss", "accuracy") if name in training_scores and name not in scores]
    return {
        "round": entry.number,
        "state": _state(entry),
        "cohort": len(entry.opened[-1].cohort) if entry.opened else 0,
        "survivors": len(survivors),
        "received_bytes": entry.received_bytes,
        "loss": scores.get("loss", training_scores.get("loss")),
        **({CLIPPED_LOSS: scores[CLIPPED_LOSS]} if CLIPPED_LOSS in scores else {}),
        "accuracy": scores.get("accuracy", training_scores.get("accuracy")),
        "training": trained,
        "evaluation": metrics,
        **({"from_sites": from_sites} if from_sites else {}),
        **({"from_training": from_training} if from_training else {}),
    }


def _app_scores(metrics: dict[str, float]) -> dict[str, float]:
    """Return a Flower app's loss and accuracy, whatever it calls them."""
    names = {"loss": main_metric("loss", metrics), "accuracy": main_metric("accuracy", metrics)}
    return {kind: metrics[name] for kind, name in names.items() if name}


def _state(entry: RoundState) -> str:
    if entry.evaluated:
        return "done"
    if entry.evaluation:
        return "evaluating"
    if entry.committed:
        return "committed"
    if entry.closed:
        return "folding"
    if entry.abandoned:
        return "trying again"
    return AFTER_STAGE[entry.stages[-1].stage] if entry.stages else "training"


def _place(event: events.Evaluated) -> str:
    return "the centre" if event.at == "centre" else formatting.plural(event.sites, "site")


def _words(metrics: dict[str, float]) -> str:
    return ", ".join(f"{name} {formatting.decimals(value)}" for name, value in sorted(metrics.items()))
