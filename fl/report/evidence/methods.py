"""The paragraph of methods, and the note on model selection."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import TYPE_CHECKING, Any

from fl.aggregation import ancestry
from fl.config.run_kinds import is_masked
from fl.metrics.estimates import Evidence
from fl.projects.script import is_script
from fl.report.analysis.sentences import joined
from fl.report.evidence import tables
from fl.report.state_resets import reset_sites
from fl.runfile.ineffective_keys import keys_without_effect
from fl.system.text import counted

if TYPE_CHECKING:
    from fl.journal.state import RunState

SELECTED = "these evaluation sets also decided when the training stopped, so the results may be optimistic"


def selection_note(state: RunState, config: Mapping[str, Any]) -> str:
    """Say so if the data behind the run's results has selected its model."""
    if config.get("evaluation", {}).get("final_test"):
        return ""
    if note := state.evidence and tables.selection_note(state.evidence):
        return note
    return SELECTED if state.stopped and state.stopped.at == "sites" else ""


def paragraph(state: RunState, config: Mapping[str, Any]) -> str:
    """Return the paragraph for a paper, from a journal that has evidence."""
    assert state.evidence
    sentences = [
        *_training(state, config),
        *_choices(state.evidence),
        *_evaluation(state, config, state.evidence),
        *_baseline(config, state.evidence, keys_without_effect(state.warnings)),
        *_external(state),
    ]
    return " ".join(sentences)


def _training(state: RunState, config: Mapping[str, Any]) -> Iterator[str]:
    assert state.created
    yield (
        f"A model (task {config['task']['name']}) was trained at {counted(len(state.trained), 'site')} with fedfleet "
        f"{state.created.fedfleet}, without pooling the records, by {config['strategy']['name']} over "
        f"{counted(state.committed_rounds, 'round')} with seed {config['run']['seed']}."
    )
    if settings := _local_settings(config, keys_without_effect(state.warnings)):
        yield f"Each round used {joined(settings)}."
    if sites := reset_sites(state):
        yield f"Training continued after {counted(len(sites), 'site')} had lost the state kept between rounds."
    if state.measured and "scale" in state.measured.agreed:
        local = ", and for the local models with each site's own" if config.get("baseline") is not None else ""
        yield f"Inputs were standardised with statistics pooled over the sites{local}."
    if is_masked(config):
        yield "With secure aggregation, the coordinating centre received only sums over the sites."
    if privacy := config.get("privacy"):
        terms = f"ε = {privacy['epsilon']:g} and δ = {privacy['delta']:g} for each {privacy['protects']}"
        if guarantee := ancestry.inherited_guarantee(state, config):
            yield f"This training was differentially private, with {terms}; the model has {guarantee.in_words()}."
        else:
            yield f"Training was differentially private, with {terms}."
    if stopped := state.stopped:
        place = _selecting_sets(state.evidence) if stopped.at == "sites" else "the centre's own data"
        evaluations = counted(stopped.patience, "evaluation")
        yield f"Training stopped when {stopped.metric} on {place} had not improved in {evaluations}."


def _selecting_sets(evidence: Evidence | None) -> str:
    return "the sites' validation sets" if evidence and evidence.is_test else "the same evaluation sets as below"


def _choices(evidence: Evidence) -> Iterator[str]:
    sets = _selecting_sets(evidence)
    if evidence.chosen_by:
        yield f"The model of round {evidence.round} was chosen, because it had the best {evidence.chosen_by} on {sets}."
    if point := evidence.operating_point:
        achieved = "" if point.achieved is None else f", where it achieved {point.achieved:.3f}"
        yield (
            f"Its threshold, {tables.describe_threshold(point)}, was read for a {point.metric} of {point.target:g} "
            f"from the pooled score histograms of {sets}{achieved}."
        )


def _external(state: RunState) -> Iterator[str]:
    if rows := [result.rows for result in state.external.values() if result.rows]:
        sites = counted(len(rows), "external site")
        yield f"The chosen model was also tested, unchanged, at {sites} with {counted(sum(rows), 'row')}."


def _local_settings(config: Mapping[str, Any], unused: Collection[str]) -> list[str]:
    """Describe the keys of ``[training]`` that are known to have had an effect."""
    training, name = config["training"], config["task"]["name"]
    if config.get("privacy"):
        return []
    is_built_in = ":" not in name
    settings = []
    # A task's own fit may ignore the epochs, and a run warns of that only if they are not the default.
    has_epochs = is_built_in or is_script(name) or training["epochs"] > 1
    if has_epochs and "training.epochs" not in unused:
        is_capped = training.get("max_batches") and "training.max_batches" not in unused
        may_stop = is_capped or config.get("round", {}).get("work") == "equal_time"
        settings.append(("up to " if may_stop else "") + counted(training["epochs"], "local epoch"))
    if is_built_in:  # custom code may use settings of its own
        has_schedule = training.get("schedule") and "training.schedule" not in unused
        schedule = f" ({training['schedule']} schedule)" if has_schedule else ""
        settings.append(f"batches of {training['batch_size']}")
        settings.append(f"{training['optimiser']} at a learning rate of {training['learning_rate']:g}{schedule}")
    return settings


def _evaluation(state: RunState, config: Mapping[str, Any], evidence: Evidence) -> Iterator[str]:
    units = evidence.intervals.units
    if units is None:
        return
    model = (
        "The last round's model"
        if evidence.round == state.committed_rounds and not evidence.chosen_by
        else "That model"
    )
    test_set = "separate test sets, which had chosen nothing" if evidence.is_test else _test_set(config)
    yield f"{model} was evaluated at {counted(units.sites, 'site')} on {test_set}: {units}."
    if others := state.trained.difference(evidence.sites):
        yield f"That evaluation omitted {len(others)} of the {counted(len(state.trained), 'site')} that had trained it."
    errors = f", with cluster-robust standard errors by {units.group}" if units.sites_with_patients else ""
    yield f"Confidence intervals are at the 95 % level, Wilson's for proportions and otherwise Wald's{errors}."
    if "auroc" in evidence.intervals.models[0] and "auroc" in (config["evaluation"].get("metrics") or ()):
        clustered = ", extended to clusters as by Obuchowski (1997)" if units.count < units.rows else ""
        yield (
            "The AUROC was computed from pooled histograms of the scores, and its variance by the method of "
            f"DeLong et al. (1988){clustered}."
        )
    if evidence.intervals.is_corrected:
        yield (
            "Sites merged histogram bins with small counts, so the AUROC was corrected with the mean placement of each "
            "class's unmerged scores in the pooled histogram of the other class."
        )
    elif evidence.intervals.is_merged:
        yield "Sites merged histogram bins with small counts, so the AUROC is approximate."
    if 0 < evidence.curve_rows < units.rows:
        yield f"Metrics of classes cover {counted(evidence.curve_rows, 'row')}, because sites withheld small counts."
    if selection_note(state, config):
        yield "No separate validation set was used, so these results may be optimistic."


def _test_set(config: Mapping[str, Any]) -> str:
    holdout = config.get("holdout") or {}
    if holdout.get("folds"):
        return f"one of {holdout['folds']} cross-validation folds"
    if holdout.keys() & {"column", "file", "folder"}:
        return "test sets that the sites had marked in advance"
    return "each site's held-out examples"


def _baseline(config: Mapping[str, Any], evidence: Evidence, unused: Collection[str]) -> Iterator[str]:
    baseline = evidence.baseline
    if baseline is None:
        return
    used = {key: value for key, value in config["baseline"].items() if f"baseline.{key}" not in unused}
    own = [f"{key.replace('_', ' ')} {value:g}" for key, value in used.items() if key != "rounds"]
    settings = f"with {joined(own)}" if own else "with the same local training settings"
    exception = f" but {len(baseline.without)}" if baseline.without else ""
    yield (
        f"For comparison, each site{exception} trained a model on its own data alone, "
        "from the same initial parameters, "
        f"for {'up to ' if baseline.is_selected else ''}{counted(baseline.rounds, 'round')} {settings}."
    )
    chosen = [
        what
        for what, is_chosen in (("round", baseline.is_selected), ("threshold", evidence.operating_point))
        if is_chosen
    ]
    if chosen:
        yield f"Each site chose its model's {joined(chosen)} by the same rule, on its own data."
    yield "These models used no server optimiser or proximal term."
    if baseline.units is None:
        yield "These comparisons stayed at the sites."
        return
    yield (
        f"Both {'chosen models' if chosen else 'last-round models'} were compared within each site "
        "by paired differences, "
        "which were averaged over the sites in proportion to their evaluation rows. These intervals cover the "
        f"sampling of {baseline.units.group}s or rows for "
        "these sites and models, and not the choice of sites or the randomness of training. P-values are two-sided "
        "and were not adjusted for multiple comparisons."
    )
