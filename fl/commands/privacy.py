"""The commands that plan a differentially private run, report its spent budget, and audit its guarantee."""

from __future__ import annotations

import dataclasses
import shlex
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from fl import console
from fl.commands.options import AsJson, JournalDirectory, Overrides
from fl.commands.output import print_rows
from fl.errors import ConfigError, RunError
from fl.projects.script import is_script
from fl.system.text import counted

if TYPE_CHECKING:
    from fl.privacy.plan import Plan
    from fl.privacy.section import PrivacySection
    from fl.privacy.terms import Terms
    from fl.runfile import RunConfig

FEW_SITES = 100
"""With fewer sites, site-level differential privacy adds so much noise that the model does not learn."""

RunFile = Annotated[Path, typer.Argument(metavar="FILE", help="The run file, with a privacy table.")]


def plan(
    file: RunFile,
    sites: Annotated[int, typer.Option("--num-sites", min=1, help="Number of participating sites.")],
    examples: Annotated[int, typer.Option(min=1, help="Total training records, or patients, at all sites.")],
    as_json: AsJson = False,
    trial: Annotated[
        bool,
        typer.Option("--simulate", help="Also simulate the run with and without noise, on the task's data."),
    ] = False,
    *,
    overrides: Overrides = None,
) -> None:
    """Check a private run file, and show its guarantee and noise.

    Refuses what the run would refuse. To measure the effect of the noise on the model, use --simulate.
    """
    from fl.aggregation.private import terms_of
    from fl.data.holdout import Holdout
    from fl.privacy.cost import attack_tpr_percent
    from fl.secagg.parameters import thresholds
    from fl.system.installation.extras import import_torch

    config, section = _read(file, sites, overrides)
    terms, unit = terms_of(config), section.protects
    assert terms
    if config.kind.has_estimates:
        _plan_analysis(config, file, sites, examples, as_json=as_json, trial=trial)
        return
    import_torch()
    from fl.simulation.privacy import check_run

    checked = check_run(config, sites=sites, examples=examples, search_path=file.resolve().parent)
    asked, parameters = checked.cohort, checked.parameters
    summed = asked if unit == "site" else max(1, examples * asked // sites // (terms.turns or 1))
    estimate = _planned(config, section.mode, asked, parameters, summed)
    holdout = config.holdout or Holdout()
    share = 1 / holdout.folds if holdout.folds else holdout.hashed_fraction or 0.0
    evaluated = round(summed * share / (1 - share))
    errors = {
        name: estimate.metric_error(limit, evaluated, terms.metric_divisor) for name, limit in terms.limits.items()
    }
    colluding = thresholds(asked).corrupt if section.mode == "distributed" else sites - 1
    warnings = _warnings(config, section, estimate, sites, examples)
    if is_script(config.task["name"]):
        warnings.append("the script was not tried; rehearse it with fl run check RUN.toml --data DIR")
    elif checked.unreadable:
        warnings.append(f"the model was not tried on a record, because there is no data here: {checked.unreadable}")
    facts: dict[str, Any] = {
        "epsilon": section.epsilon,
        "delta": section.delta,
        "rho": terms.cost.rho,
        "protects": unit,
        "mode": section.mode,
        "rounds": config.run.rounds,
        "spare_rounds": section.spare_rounds,
        "strategy": config.strategy,
        "learning_rate": config.training.learning_rate,
        "clip": section.clip,
        "found_of_100": attack_tpr_percent(terms.cost.rho),
        "colluding_sites": colluding,
        "parameters": parameters,
        "noise_multiplier": terms.cost.noise_multiplier,
        "noise_records": estimate.noise,
        "noise_over_centre": estimate.noise_vs_central_dp,
        "noise_ratio": estimate.ratio,
        "rounding": estimate.rounding,
        "metric_errors": errors,
        "initial_model_is_outside": config.run.initial_model is not None,
        "warnings": warnings,
    }
    if config.run.initial_model:
        facts |= _about_ancestors(config, file.resolve().parent / config.run.initial_model, terms)
    if trial:
        from fl.simulation.privacy import simulate_noise_impact

        with console.busy("simulating"):
            facts["tried"] = simulate_noise_impact(config, sites=sites, search_path=file.resolve().parent)
    if as_json:
        console.print_json(facts)
        return
    local_estimate = _planned(config, "local", asked, parameters, summed) if section.mode == "distributed" else None
    console.print_table(("", ""), _rows(facts, estimate, local_estimate, evaluated))
    for warning in warnings:
        console.warn(warning)


def _plan_analysis(config: RunConfig, file: Path, sites: int, examples: int, *, as_json: bool, trial: bool) -> None:
    """Show the guarantee of a private analysis, and the noise of each of its counts."""
    from fl.aggregation.private import guaranteed_noisy_sites, terms_of
    from fl.analyses import Analysis
    from fl.privacy.cost import attack_tpr_percent
    from fl.runfile import options
    from fl.tasks import registry

    if trial:
        raise ConfigError(
            "--simulate compares training runs",
            hint=f"fl sim run {shlex.quote(str(file))} shows an analysis with noise",
        )
    terms, task = terms_of(config), registry.create(config.task["name"], options(config.task))
    assert terms
    assert isinstance(task, Analysis)
    counts = task.private_query().size - 1
    terms.grid(counts + 1, sites=sites if config.secagg else 1, noisy_sites=guaranteed_noisy_sites(config, sites))
    estimate, unit = _planned(config, terms.mode, sites, counts, examples), terms.protects
    warnings = []
    if estimate.noise * counts**0.5 > examples / 10:
        warnings.append("the noise is large for this many counts; raise task.step, or lower task.until")
    if terms.delta * examples >= 1:
        warnings.append(f"privacy.delta is {_short(terms.delta)}, but should be below 1 / number of {unit}s")
    found = attack_tpr_percent(terms.cost.rho)
    if as_json:
        facts = {"epsilon": terms.epsilon, "delta": terms.delta, "rho": terms.cost.rho, "protects": unit}
        noise = {"counts": counts, "noise_records": estimate.noise, "noise_over_centre": estimate.noise_vs_central_dp}
        console.print_json(facts | {"mode": terms.mode, "found_of_100": found, **noise, "warnings": warnings})
        return
    repeats = "; the sum may be repeated once (privacy.spare_rounds)" if terms.answers > 1 else ""
    rows = [
        (f"each {unit}", f"ε ≤ {terms.epsilon:.2f} at δ = {_short(terms.delta)}{repeats}"),
        ("in an attack", f"the best membership inference attack finds {found:.0f} of 100 {unit}s, "
                         "at a false positive rate of 1 %"),
        ("noise", f"standard deviation of {estimate.noise:.1f} {unit}s in each of {counts:,} counts; "
                  f"{estimate.noise_vs_central_dp:.2f} times that with a trusted centre"),
    ]  # fmt: skip
    console.print_table(("", ""), rows)
    for warning in warnings:
        console.warn(warning)


def _warnings(config: RunConfig, section: PrivacySection, estimate: Plan, sites: int, examples: int) -> list[str]:
    from fl.workflows.private_evaluation import class_weight_warning

    unit, warnings = section.protects, []
    if estimate.ratio > 1:
        warnings.append(
            f"noise ratio {estimate.ratio:.2f}: a round's noise is larger than its gradient; "
            "check with --simulate that the model learns"
        )
    if unit == "site" and sites < FEW_SITES:
        fix = "write a Task, and set" if is_script(config.task["name"]) else "set"
        warnings.append(f'{sites} sites are too few for site-level privacy; {fix} protects = "patient" or "record"')
    if section.delta * (sites if unit == "site" else examples) >= 1:
        warnings.append(f"privacy.delta is {_short(section.delta)}, but should be below 1 / number of {unit}s")
    if section.mode == "central":
        warnings.append('privacy.mode "central" is for fl sim only; a centre refuses this run file')
    if shift := class_weight_warning(config):
        warnings.append(shift)
    return warnings


def _rows(facts: dict[str, Any], estimate: Plan, local_estimate: Plan | None, evaluated: int) -> list[tuple[str, str]]:
    """Format a plan as table rows."""
    unit = facts["protects"]
    strategy = ", ".join(str(value) if key == "name" else f"{key} {value}" for key, value in facts["strategy"].items())
    comparison = {
        "distributed": f"the centre and any {facts['colluding_sites']} of {estimate.sites} sites, colluding",
        "local": "the centre and all other sites, colluding",
        "central": "anyone who receives a model; the centre is trusted",
    }
    rows = [
        (f"each {unit}", f"ε ≤ {facts['epsilon']:.2f} at δ = {_short(facts['delta'])} "
         f"after {counted(facts['rounds'], 'round')}, "
                         f"{facts['spare_rounds']} of them may be repeated"),
        ("in an attack", f"the best membership inference attack finds {facts['found_of_100']:.0f} of 100 {unit}s, "
                         "at a false positive rate of 1 %"),
        ("against", comparison[facts["mode"]]),
        ("training", f"{strategy}; learning_rate {facts['learning_rate']:g}, clip {facts['clip']:g}"),
        ("noise", f"standard deviation of {estimate.noise:.1f} clipped {unit}s per sum; "
                  f"{estimate.noise_vs_central_dp:.2f} times that with a trusted centre"),
    ]  # fmt: skip
    if estimate.rounding > 1.01:
        rows.append(("", f"quantisation adds {100 * (estimate.rounding - 1):.0f} % to the noise"))
    local = f'; {local_estimate.ratio:.2f} with mode = "local"' if local_estimate else ""
    rows.append(("noise ratio", f"{estimate.ratio:.2f} for {estimate.parameters:,} parameters{local}"))
    for name, error in facts["metric_errors"].items():
        rows.append((f"{name} per round", f"standard error {error:.2g} ({evaluated:,} evaluation {unit}s)"))
    if "model" in facts:
        rows.append(("the model", facts["model"]))
    if facts["initial_model_is_outside"]:
        rows.append(("not protected", "the training data of run.initial_model"))
    if trial_result := facts.get("tried"):
        for name, value in trial_result["with_noise"].items():
            scores = f"{value:.3f} with noise, {trial_result['without_noise'][name]:.3f} without"
            rows.append((f"{name} simulated", f"{scores}, from {trial_result['examples']:,} {unit}s a round"))
    return rows


def _read(file: Path, sites: int, overrides: list[str] | None = None) -> tuple[RunConfig, PrivacySection]:
    from fl.projects import plugins
    from fl.runfile import RunConfig, ineffective_keys, raw_tables
    from fl.runfile.masking import with_default_masking
    from fl.secagg.parameters import MIN_SITES
    from fl.tasks.user_code.outline import of_source

    config = RunConfig.from_file(file, overrides=raw_tables.settings(overrides or []))
    name = config.task["name"]
    outline = of_source(name, plugins.task_files(name, file.resolve().parent, config.code))
    config = ineffective_keys.with_resolved_overlap(config, outline)
    if sites >= MIN_SITES:
        config = with_default_masking(config)
    if config.privacy is None:
        raise ConfigError(f"{file} has no [privacy] table", hint="[privacy]\nepsilon = 4.0")
    if config.secagg and sites < MIN_SITES:
        raise ConfigError(
            f"--num-sites is {sites}, but secure aggregation needs {MIN_SITES}",
            hint='mode = "local" and secagg = false work with fewer sites',
        )
    return config, config.privacy


def _planned(config: RunConfig, mode: str, sites: int, parameters: int, examples: int) -> Plan:
    from fl.aggregation.private import guaranteed_noisy_sites, terms_of
    from fl.privacy.plan import Plan

    terms = terms_of(config)
    assert terms
    return Plan.of(
        terms.cost,
        sites=sites,
        noisy_sites=1 if mode == "local" else guaranteed_noisy_sites(config, sites),
        parameters=parameters,
        examples=examples,
        metrics=terms.metric_elements,
        in_clear=not config.secagg,
        aligned=terms.aligned,
    )


def audit(
    file: RunFile,
    sites: Annotated[int, typer.Option("--num-sites", min=2, help="Number of simulated sites.")] = 5,
    canaries: Annotated[int, typer.Option(min=200, max=50_000, help="More canaries detect smaller errors.")] = 5000,
    as_json: AsJson = False,
) -> None:
    """Measure a run's privacy loss empirically, with canaries.

    Simulates the run with canary records, and fails if the measured loss exceeds the configured guarantee.
    """
    from fl.privacy.audit import BOUND_DELTA, GUESSES
    from fl.privacy.cost import epsilon_of
    from fl.system.installation.extras import import_torch

    config, section = _read(file, sites)
    if config.kind.has_estimates:
        raise ConfigError("the audit trains with canaries, but the task is an analysis", hint="use fl run privacy")
    import_torch()
    from fl.simulation.privacy import audit as audited

    with console.busy("training with canaries"):
        found, worst = audited(config, sites=sites, canaries=canaries, search_path=file.resolve().parent)
    measured, low, high = (
        epsilon_of((max(0.0, found.mu + errors * found.error) * worst) ** 2 / 2, section.delta) for errors in (0, -2, 2)
    )
    facts = {"promised": section.epsilon, "delta": section.delta, "measured": measured, "between": [low, high]}
    guessed = f"{found.right} of the {GUESSES} most confident guesses are correct"
    fails = f"the audit detects noise that is too small by a factor of {found.max_mu / found.allowed_mu:.2f}"
    rows = [
        ("guaranteed", section.terms(config.run.rounds).in_words()),
        ("measured", f"ε = {measured:.2f} ({low:.2f} to {high:.2f}) on {canaries:,} canaries, in the worst case"),
        ("lower bound", f"ε ≥ {found.epsilon_lower_bound:.2f} at δ = {_short(BOUND_DELTA)}: {guessed}"),
        ("verdict", f"{'passed' if found.passed else 'failed'}; {fails}"),
    ]
    facts |= dataclasses.asdict(found) | {"at_least": found.epsilon_lower_bound, "passed": found.passed}
    print_rows(facts, ("", ""), rows, as_json=as_json)
    if not found.passed:
        raise RunError(
            f"the canaries differ by {found.mu:.3g} standard deviations; the guarantee allows {found.allowed_mu:.3g}",
            hint="do not use this run file on real data, and report the result as described in SECURITY.md",
        )


def _about_ancestors(config: RunConfig, parent: Path, terms: Terms) -> dict[str, Any]:
    """Return the facts of a plan that continues the model of another run; nothing for any other initial model."""
    from fl.aggregation import ancestry

    if not parent.is_file() or parent.suffix != ".safetensors" or ancestry.is_outside(parent):
        return {}
    start = ancestry.untrained(config.to_dict()).continuing(ancestry.of_model(parent))
    model = start.after(terms.cost.rho, terms.protects)
    return {
        "initial_model_is_outside": model.has_outside_weights,
        "model_epsilon": model.epsilon,
        "model": model.in_words(),
    }


def budget(directory: JournalDirectory, as_json: AsJson = False) -> None:
    """Show the privacy budget that a run has spent.

    This is the centre's accounting. The privacy ledgers of the sites are authoritative.
    """
    from fl.aggregation import ancestry
    from fl.aggregation.private import epsilon_so_far, terms_of
    from fl.journal.event_log import load_config, load_state
    from fl.runfile import RunConfig

    state = load_state(directory)
    if state.is_app:
        if state.epsilon is None:
            raise ConfigError(
                f"the Flower app in {directory} has no private round of SecureGrid, so its privacy loss is unknown",
                hint="the privacy ledgers of the sites are authoritative",
            )
        rows = [("spent", f"ε = {state.epsilon:.2f}"), ("rounds", str(state.committed_rounds))]
        document = {"epsilon": state.epsilon, "committed_rounds": state.committed_rounds}
        print_rows(document, ("", ""), rows, as_json=as_json)
        return
    config = RunConfig.from_dict(load_config(directory))
    terms = terms_of(config)
    if terms is None:
        raise ConfigError(f"the run in {directory} has no [privacy] table, so its privacy loss is unbounded")
    epsilon = epsilon_so_far(terms, state, state.committed_rounds + 1)
    if config.kind.has_result and not (config.measure and config.measure.question == "readiness"):
        epsilon = terms.epsilon
    facts: dict[str, Any] = {
        "epsilon": epsilon,
        "planned": terms.epsilon,
        "delta": terms.delta,
        "protects": terms.protects,
        "mode": terms.mode,
        "committed_rounds": state.committed_rounds,
        "rounds": config.run.rounds if config.kind.has_rounds or config.kind.is_query else 0,
    }
    cells = [
        (f"each {terms.protects}", f"ε = {epsilon:.2f} of {terms.epsilon:g} at δ = {_short(terms.delta)}"),
        *([("rounds", f"{state.committed_rounds} of {config.run.rounds}")] if config.kind.has_rounds else []),
    ]
    if model := ancestry.inherited_guarantee(state, load_config(directory)):
        facts["model_epsilon"] = model.epsilon
        cells.append(("its model", model.in_words()))
    print_rows(facts, ("", ""), cells, as_json=as_json)


def _short(delta: float) -> str:
    return f"{delta:g}".replace("e-0", "e-")
