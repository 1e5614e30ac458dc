"""``fl model gate`` and ``promote``: starts the runs of ``server.gates``, and prints the verdicts."""

from __future__ import annotations

import contextlib
import dataclasses
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import typer

from fl import console
from fl.commands.output import print_rows
from fl.errors import AliasMovedError, ConfigError, RefusedError
from fl.runfile import RunConfig
from server.commands import data_client
from server.commands.model import model_client
from server.gates import preflight
from server.gates import verdicts as gate_verdicts
from server.gates.plan import plan, wanted_masking
from server.gates.queries import DEFAULT_SCOPE, Scope, TrainedModel, masking_of
from server.gates.verdicts import Verdict
from server.settings.gate import Gate as Gate

if TYPE_CHECKING:
    from server.client import Client
    from server.views.model.models import ModelRow


def read(file: Path) -> Gate:
    """Load a gate file; see ``Gate.from_file``."""
    return Gate.from_file(file)


def check_gate(
    client: Client,
    reference: str,
    gate: Gate,
    *,
    against: str | None,
    secagg: bool | None = None,
    scope: Scope = DEFAULT_SCOPE,
) -> list[Verdict]:
    """Evaluate the model at the sites and check each threshold.

    Args:
        client: The control plane client.
        reference: The model's number or alias.
        gate: The thresholds.
        against: The baseline model, if any.
        secagg: Whether to use secure aggregation; ``None``: as the gate says.
        scope: The project, dataset and purpose of the evaluation and the vote.

    Raises:
        ConfigError: If the gate names a metric that this model lacks, or the models cannot be compared.
    """
    model = client.model(reference, project=None if reference.isdigit() else scope.project)
    baseline = None
    if against is not None:
        baseline = model_client.trained(client, model_client.find_baseline(client, against, model, scope.project))
    trained = model_client.trained(client, model)
    runs = plan(gate, trained, baseline, secagg=secagg, scope=scope)
    if trained.run_file:
        compares = baseline is not None and baseline.row.number != model.number
        _warn_before_queries(client, gate, trained, secagg=secagg, compares=compares)
    results = {name: data_client.run_query(client, config, project=scope.project) for name, config in runs.items()}
    return gate_verdicts.judge(gate, model, results, quorum=trained.quorum)


def _warn_before_queries(
    client: Client, gate: Gate, model: TrainedModel, *, secagg: bool | None, compares: bool
) -> None:
    config, sites, examples = RunConfig.from_dict(model.run_file), 0, None
    if config.privacy:
        secagg = wanted_masking(gate, was_masked=model.is_secure) if secagg is None else secagg
        is_masked = config.secagg is not False if secagg is None else secagg
        config = dataclasses.replace(config, secagg=masking_of(config, secagg=is_masked))
        data = client.model_card(str(model.row.number)).data
        sites, examples = len(data.sites), data.examples
    for warning in preflight.warnings(gate, config, sites=sites, examples=examples, compares=compares):
        console.warn(warning)


def enforce(verdicts: list[Verdict], model: str, *, as_json: bool) -> None:
    """Print one row per threshold.

    Raises:
        RefusedError: If a threshold is not met.
    """
    rows = [(item.where, item.metric, item.wanted, item.words, "pass" if item.holds else "fail") for item in verdicts]
    columns = ["scope", "metric", "required", "actual", "result"]
    print_rows([verdict.to_dict() for verdict in verdicts], columns, rows, as_json=as_json)
    _check(verdicts, model)


def promote(
    client: Client,
    model: ModelRow,
    alias: str,
    gate: Gate | None,
    *,
    expected: int | None = None,
    secagg: bool | None = None,
    scope: Scope = DEFAULT_SCOPE,
    as_json: bool = False,
) -> None:
    """Point an alias at a model if it passes the gate, with the alias's current model as the baseline.

    ``expected`` is the model that the alias must point at, or 0 if it must not exist. With a gate, the alias must also
    still point at the baseline when the gate has passed.

    Raises:
        RefusedError: If a threshold is not met.
        AliasMovedError: If the alias points at another model than expected.
    """
    of_project = (row for row in client.aliases() if row.project == model.project)
    current = next((row.model for row in of_project if row.name == alias), None)
    if expected is not None and expected != (current or 0) and current != model.number:
        raise AliasMovedError.of(alias, expected, current)
    verdicts: list[Verdict] = []
    if gate:
        expected, against = current or 0, str(current) if current else None
        verdicts = check_gate(client, str(model.number), gate, against=against, secagg=secagg, scope=scope)
    is_promoted = all(verdict.holds for verdict in verdicts)
    if gate and not as_json:
        enforce(verdicts, str(model.number), as_json=False)
    if is_promoted:
        client.set_alias(alias, model.number, expected=expected)
        console.say(f"{alias} is model {model.number} now, of {model.describe_origin()}")
    if as_json:
        facts: dict[str, Any] = {"alias": alias, "project": model.project, "model": model.number, "previous": current}
        console.print_json(facts | {"promoted": is_promoted, "checks": [verdict.to_dict() for verdict in verdicts]})
        with single_json_document(as_json=True):
            _check(verdicts, str(model.number))


@contextlib.contextmanager
def single_json_document(*, as_json: bool) -> Iterator[None]:
    """Report a failed gate on stderr, because with ``--json`` the verdicts are already on stdout."""
    try:
        yield
    except RefusedError as err:
        if not as_json:
            raise
        console.report_error(err)
        raise typer.Exit(err.exit_status) from err


def parse_expected(text: str | None) -> int | None:
    """Parse the value of ``--expect``; ``none`` is 0.

    Raises:
        ConfigError: If it is neither a model's number nor ``none``.
    """
    if text is None:
        return None
    if text != "none" and not re.fullmatch(r"[1-9][0-9]{0,8}", text):
        raise ConfigError(f"--expect is {text[:63]!r}, must be a model's number or none", hint="fl model list")
    return 0 if text == "none" else int(text)


def _check(verdicts: Sequence[Verdict], model: str) -> None:
    for warning in dict.fromkeys(warning for verdict in verdicts for warning in verdict.warnings):
        console.warn(warning)
    if failed := [verdict for verdict in verdicts if not verdict.holds]:
        raise RefusedError(f"model {model} does not pass: {len(failed)} of {len(verdicts)} checks failed")
