"""The sections on a study's request: its state, who asks, which data is used, and what leaves the site."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from edge.owner.approvals.app_masks import Masks
from edge.owner.approvals.quoting import quote
from edge.owner.approvals.review import plan
from edge.owner.approvals.review.model import Listing, Section, Statement, origin_of, quote_all, warning
from edge.owner.approvals.store import Entry
from edge.owner.approvals.summary import CLAIMS, StudySummary
from edge.owner.datasets import Dataset
from fl.analyses.kaplan_meier import KaplanMeier
from fl.config.task_specs import ANALYSES, kinds_in, tables_of
from fl.policy.loader import Policy
from fl.privacy.overlap import epsilon_if_shared
from fl.protocol.protection import MinimumProtection
from fl.protocol.study import FOR_AUROC, MAX_PURPOSE_CHARS

_TRAINING = (
    "Training sends changes to the model in every round, with numbers of examples and measures of accuracy. Without "
    "differential privacy, a model can reveal records that it was trained on."
)
_ONLY_TESTS = (
    "This site does not train. It tests one model, {}, on all its records, and the centre reads its own measures and "
    "histograms of scores. An approval covers only the first model that the site is sent."
)
_INTERVALS = (
    "For confidence intervals, the site also sends its number of patients, and sums of squares over them that show how "
    "much each measure varies. All sites receive the pooled counts and means of the evaluation for that."
)
_AUROC = (
    "Merging small counts biases the AUROC. To correct it, the site sends one more sum: of how its unmerged scores "
    "rank among those of all sites. This needs the consent for confidence intervals, so a later run may ask for those."
)
_BASELINE = (
    "The site also trains a model on its own data alone, which doubles the training. That model stays here, and the "
    "page Results compares it with the federated one."
)
_DIFFERENCES = "The site sends the difference between both models in each measure, with its variance."
_APP_MASKS = {
    Masks.ALL: "Yes, as far as the code declares. Its ClientApp has a mod of fedfleet that masks every result.",
    Masks.TRAINING: "Only for training. The centre reads this site's own evaluations and answers to queries.",
    Masks.UNKNOWN: (
        "Assume not. The code names a masking mod, but this site cannot establish that it covers every result. "
        "Flower's own mods leave numbers of examples and metrics unmasked."
    ),
    Masks.NONE: "No. The centre reads this site's own results.",
}
_STATES = {
    "pending": "This study needs the owner's decision.",
    "allowed": "This site's policy allows this study without an approval.",
    "refused": "This site refused this study, because its policy does not allow the code or the base model.",
    "approved": "This study was approved on {decided}, until {until}.",
    "expired": "This study's approval expired on {until}, so it needs a new decision.",
    "rejected": "This study was rejected on {decided}.",
    "revoked": "This study's approval was revoked on {decided}.",
}


def overview(summary: StudySummary, findings: Sequence[Statement] = ()) -> Section:
    """Return the study's state, with the findings that matter most for the decision."""
    first = format_time(summary.first_requested)
    last = format_time(summary.last_requested)
    sentences = [_STATES[summary.state].format(decided=format_time(summary.decided), until=format_time(summary.until))]
    if first == last:
        sentences.append(f"It was requested on {first}.")
    else:
        sentences.append(f"It was first requested on {first}, and last on {last}.")
    statements = [Statement(" ".join(sentences))]
    statements += [reason for reason in map(Statement, summary.reasons) if reason not in findings]
    if summary.reason:
        statements.append(Statement(summary.reason, "Reason"))
    legend = Statement("Text in «these marks» or behind a vertical line can contain the centre's words.")
    return Section("summary", "Summary", [*statements, *findings, legend])


def claims(summary: StudySummary) -> Section:
    """Return what only the centre vouches for."""
    statements = []
    for key in CLAIMS:
        claim = getattr(summary, key)
        statements.append(Statement(quote(claim, MAX_PURPOSE_CHARS) if claim else "(not stated)", key.capitalize()))
    return Section("claims", "Who asks, and why", statements, origin="centre")


def data(summary: StudySummary, findings: Sequence[Statement] = ()) -> Section:
    """Return the dataset, columns and rows."""
    statements = [Statement(summary.dataset or "this site's data directory (data_dir)", "Dataset")]
    if summary.kind != "built-in task":
        statements.append(Statement("any that the code reads", "Columns"))
    else:
        columns = "none named; the task reads files" if summary.columns is None else quote_all(summary.columns)
        statements.append(Statement(columns, "Columns"))
        if sentences := list(plan.selections(summary.settings)):
            statements.append(Statement(" ".join(sentences), "Rows"))
    if summary.row_rule:
        statements.append(Statement(quote(summary.row_rule), "Missing values"))
    if summary.only_tests:
        statements.append(
            Statement("the code chooses it" if summary.code_kind == "script" else "all records", "Test set")
        )
    elif summary.holdout:
        statements.append(Statement(f"chosen by {quote_all(_assignments(summary.holdout))}", "Test set"))
    return Section("data", "Which data is used", [*statements, *findings], origin=origin_of(summary))


def beyond_offer(summary: StudySummary, dataset: Dataset, policy: Policy) -> Iterator[Statement]:
    """Yield the dataset's description, and the access that an approval adds to the owner's declaration."""
    if dataset.name != summary.dataset:
        yield Statement(dataset.name, "Now named")
    if dataset.description:
        yield Statement(dataset.description, "Description")
    if not dataset.allows(summary.project):
        yield warning(f"The dataset is not offered to the project {quote(summary.project)}. An approval gives access.")
    if unlisted := dataset.access(policy).unlisted(summary.columns or (), dataset.task):
        yield warning(f"The dataset's columns on offer do not include {quote_all(unlisted)}. An approval gives access.")


def disclosure(summary: StudySummary, inherent: Sequence[str] = (), *, evidence: Sequence[str] = ()) -> Section:
    """Return what the kinds of analysis disclose, whichever rows they select, and the sentences of ``evidence``."""
    if summary.kind == "built-in task":
        kinds = kinds_in(summary.settings)
        sentences = ["The data files stay here. Every study of this kind discloses the following."]
        # For an exact curve, ``inherent`` says the same and more.
        sentences += [ANALYSES[kind].sends for kind in kinds if not (inherent and kind == KaplanMeier.kind)]
        if not (kinds or summary.only_tests):
            sentences.append(_TRAINING)
    else:
        sentences = ["Whatever the code sends, which could include whole records."]
    if summary.only_tests:
        sentences.append(_ONLY_TESTS.format(quote(summary.only_tests)))
    statements = [Statement(sentence) for sentence in (*sentences, *inherent, *evidence)]
    return Section("disclosure", "What leaves this site", statements, origin=origin_of(summary))


def evidence(entry: Entry, policy: Policy) -> list[str]:
    """Describe the intervals and the local baseline, if the latest run has asked for them."""
    sentences = []
    is_sent = bool(entry.study.intervals) and policy.data.intervals is not False
    if entry.study.intervals == FOR_AUROC:
        if is_sent and (policy.data.intervals or policy.data.min_cell > 1):
            sentences += [_AUROC, _INTERVALS]
    elif is_sent:
        sentences.append(_INTERVALS)
    elif entry.study.intervals:
        sentences.append("The run asks for confidence intervals, whose sums this site's policy withholds.")
    if entry.study.baseline:
        sentences.append(_BASELINE)
    if entry.study.baseline and is_sent:
        sentences.append(_DIFFERENCES)
    return sentences


def protection(summary: StudySummary, declared: MinimumProtection, *, sets_may_overlap: bool) -> Section:
    """Return the protection, which is only a claim if custom code computes the replies."""
    statements = list(_protections(summary, declared))
    if sets_may_overlap and declared.epsilon is not None and declared.protects == "record":
        statements.append(_overlap(declared.epsilon, declared.delta, is_planned=bool(declared.sets_may_overlap)))
    if summary.kind == "custom task":
        return Section("protection", "How it is protected", statements, origin="centre")
    return Section("protection", "How it is protected", statements, origin=origin_of(summary))


def app_protection(masks: Masks) -> Section:
    """Return the protection of a Flower app, which runs as it is written."""
    statements = [
        Statement(_APP_MASKS[masks], "Secure aggregation"),
        warning("The only protection is what the app's code applies. This site cannot enforce any."),
    ]
    return Section("protection", "How it is protected", statements)


def _overlap(epsilon: float, delta: float, *, is_planned: bool) -> Statement:
    if is_planned:
        return Statement("This ε also holds for a record that the code uses for both training and evaluation.")
    return warning(
        "This site cannot check that the code's training and evaluation sets are disjoint. If they overlap, a "
        f"training's guarantee is only ε ≤ {epsilon_if_shared(epsilon, delta):g}, and weaker with privacy.rounds_each, "
        f"while the budget is charged for {epsilon:g}. Ask the researcher to set privacy.sets_may_overlap."
    )


def _protections(summary: StudySummary, declared: MinimumProtection) -> Iterator[Statement]:
    masking = "No. The centre reads this site's own results."
    if declared.masked:
        masking = "Yes. Results are masked, so that the centre reads only totals over several sites."
    yield Statement(masking, "Secure aggregation")
    noise = "No. Results are exact, and are not guaranteed to be anonymous."
    if declared.epsilon is not None:
        noise = (
            f"Yes. Random noise limits what a run reveals about one {declared.protects}: ε ≤ {declared.epsilon:g} and "
            f"δ ≤ {declared.delta:g}. Smaller values protect more."
        )
    yield Statement(noise, "Differential privacy")
    if summary.discloses and declared.epsilon is None:
        control = "The centre chooses which to hide in its report."
        if summary.min_cell == 1:
            control = "The request does not promise to hide any in the report (analysis.min_cell)."
        elif summary.min_cell:
            control = (
                f"The centre receives them, and states that its report hides groups below {summary.min_cell} "
                "(analysis.min_cell). This site cannot verify that."
            )
        yield Statement(control, "Small counts")
    if any(table.get("by_site") for table in tables_of(summary.settings)):
        yield warning("The centre reads this site's own estimate and standard error, even with secure aggregation.")
    if summary.kind == "custom task":
        yield warning("Custom code can bypass every protection.")


def unbound(entry: Entry) -> Section:
    """Return what a run may change without a new approval, and what the latest run has chosen."""
    text = (
        "An approval does not bind the initial model, the number of rounds, [training], [personalisation] or the "
        "scales of features. Without differential privacy, a chosen model, scale or batch size can isolate a row."
    )
    if entry.scope.kind == "Flower app":
        text = "An approval does not bind the messages and models that the app receives, or their number."
    elif kinds_in(entry.scope.settings):
        text = (
            "An approval does not bind the number of sums, a model to evaluate, or the scales of features. Without "
            "differential privacy, a chosen model or scale can isolate a row."
        )
    statements = [Statement(text)]
    if entry.study.initial_model:
        text = "The centre states that the latest run starts from uploaded or earlier weights (run.initial_model)."
        statements.append(Statement(text, "Initial model"))
    if method := entry.notes.personalisation:
        text = f"The latest run also trains a model for this site with {quote(method)}, and stores it here."
        statements.append(Statement(text, "Personalisation"))
    return Section("unbound", "What a run can change without asking", statements)


def details(summary: StudySummary) -> Section:
    """Return the exact values that an approval binds."""
    code = f"{summary.code_kind} {quote(summary.code_name)}"
    statements = [Statement(summary.digest, "Study digest"), Statement(code, "Code")]
    for label, text in (("Code digest", summary.app), ("Protection", summary.protection), ("Sends", summary.discloses)):
        if text:
            statements.append(Statement(text, label))
    if summary.min_cell:
        statements.append(Statement(f"analysis.min_cell = {summary.min_cell} or more", "Output"))
    mapping = {key: value for key, value in (summary.mapping or {}).items() if value not in ({}, [])}
    listings = [
        Listing("Settings", _assignments(summary.settings)),
        Listing("Columns", [_json(summary.columns)] if summary.columns else []),
        Listing("Test set (holdout)", _assignments(summary.holdout or {})),
        Listing("This site's column mapping", _assignments(mapping)),
        Listing("Why the policy does not cover the study", summary.not_covered),
    ]
    shown = [listing for listing in listings if listing.lines]
    # No sentence describes the settings of custom code, so they are always shown.
    return Section("details", "Technical details", statements, shown, is_detail=summary.kind == "built-in task")


def _assignments(table: Mapping[str, Any]) -> list[str]:
    """Return a line for each key, and for each table of a list."""
    lines = []
    for key, value in table.items():
        if value and isinstance(value, list) and all(isinstance(part, dict) for part in value):
            lines += [f"{key} = [", *(f"  {_json(part)}," for part in value), "]"]
        else:
            lines.append(f"{key} = {_json(value)}")
    return lines


def _json(value: object) -> str:
    return json.dumps(value, ensure_ascii=False)


def format_time(timestamp: str | None) -> str:
    if timestamp is None:
        return "an unknown date"
    offset = timestamp[19:].removeprefix("+00:00")
    return f"{timestamp[:10]} at {timestamp[11:16]} UTC{offset}"
