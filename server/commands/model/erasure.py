"""``fl model erase``, and the list of the models that were derived from a site or a dataset."""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated

import typer

from fl import console
from fl.commands.options import AsJson
from fl.commands.output import print_rows
from fl.config.names import printable
from fl.errors import ConfigError
from fl.system.text import counted
from server.commands import retention
from server.commands.options import Centre

if TYPE_CHECKING:
    from server.views.model.derived import DerivedModel
    from server.views.model.erasure import Erasure


def erase(
    numbers: Annotated[list[int], typer.Argument(metavar="MODEL...", min=1, help="Model numbers.")],
    reason: Annotated[str, typer.Option(help="Why, for the card and the audit log; name no person.")] = "",
    yes: Annotated[bool, typer.Option("--yes", help="Erase without a prompt.")] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show what would be erased, and what stays.")] = False,
    centre: Centre = Centre(),
    as_json: AsJson = False,
) -> None:
    """Erase the weights of models, and delete their runs.

    Needs an admin. The cards and the audit log stay, and the models' releases are withdrawn. Descendants are listed,
    but erased only if you name them.
    """
    if not dry_run and not reason:
        raise ConfigError("an erasure needs a reason", hint="add --reason TEXT, or --dry-run to see the effect")
    with centre.client() as client:
        plans = [client.erase_model(number, dry_run=True) for number in dict.fromkeys(numbers)]
        if not (dry_run or yes):
            _confirm(plans)
        results = []
        for plan in sorted(plans, key=lambda plan: -plan.model):  # descendants first, so none is reported as left
            result = plan
            if not dry_run:
                result = retention.within_rate_limit(
                    lambda name: client.erase_model(int(name), reason=reason), str(plan.model)
                )
            results.append(result)
            if not as_json:
                console.print_text(_describe(result, is_planned=dry_run))
    if as_json:
        console.print_json([dataclasses.asdict(result) for result in results])


def _confirm(plans: Sequence[Erasure]) -> None:
    subject = counted(len(plans), "model")
    if not sys.stdin.isatty():
        raise ConfigError(f"erasing {subject} needs confirmation", hint="add --yes, or --dry-run to see the effect")
    for plan in plans:
        typer.echo(_describe(plan, is_planned=True), err=True)
    typer.confirm(f"Erase {subject}? This cannot be undone.", abort=True, err=True)


def _describe(erasure: Erasure, *, is_planned: bool) -> str:
    if erasure.was_erased:
        lines = [f"model {erasure.model} is already erased"]
    elif is_planned:
        lines = [f"would erase model {erasure.model}, and delete its run {erasure.run}"]
    else:
        lines = [f"erased model {erasure.model}, and deleted its run {erasure.run}"]
    removal = "to remove" if is_planned or erasure.is_pending else "removed"
    lines += [f"  {removal}: {path}" for path in erasure.files]
    lines += [f"  {'to withdraw' if is_planned else 'withdrawn'}: {release}" for release in erasure.withdrawn]
    if erasure.is_pending or not (is_planned and erasure.was_erased):
        replacement = "to replace" if is_planned or erasure.is_pending else "replaced"
        lines += [f"  {replacement}: the scheduled backups in {path} that hold it" for path in erasure.backups]
    lines += [f"  remains: {copy}" for copy in erasure.remaining]
    if erasure.is_pending:
        lines.append(f"  the removal continues in the background; check with fl model erase {erasure.model} --dry-run")
    return "\n".join(map(printable, lines))


def print_derived(derived: Sequence[DerivedModel], *, limit: int, as_json: bool) -> None:
    """Print the newest models with their aliases and releases."""
    from server.commands.run.run_client import as_plain

    facts = []
    rows = []
    for entry in derived[:limit]:
        model = entry.model
        plain = as_plain(entry)
        facts.append(plain.pop("model") | plain)
        aliases = ", ".join([*model.aliases, *(f"{alias} (formerly)" for alias in entry.former_aliases)])
        releases = ", ".join(f"{release.alias} v{release.number} ({release.state})" for release in entry.releases)
        weights = "erased" if model.erased else console.human_bytes(model.size_bytes)
        rows.append((str(model.number), entry.use, aliases, releases, model.run, weights, model.project))
    columns = "model", "use", "aliases", "releases", "run", "size", "project"
    print_rows(facts, columns, rows, as_json=as_json, empty="no model of your projects has used this data")
    if len(derived) > limit:
        console.warn(f"the list is incomplete; add --limit {len(derived)}")
