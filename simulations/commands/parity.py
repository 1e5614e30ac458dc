"""``fl sim parity``: replay a deployed run in the simulator and compare the model digests of each round."""

from __future__ import annotations

import contextlib
import tempfile
from pathlib import Path
from typing import Annotated

import typer

from fl import console
from fl.commands.options import AsJson, JournalDirectory
from fl.system.files import check_exists
from simulations.progress import show_progress

DIGITS = 16
"""Digest characters shown in the table; ``--json`` prints the full digest."""


def parity(
    run: JournalDirectory,
    out: Annotated[
        Path | None, typer.Option(metavar="DIR", help="Keep the simulation's journal here. [dim]default: not kept[/]")
    ] = None,
    sites: Annotated[
        int | None,
        typer.Option(
            "--num-sites", min=1, help="Number of sites in the run. [dim]default: the most that were online at once[/]"
        ),
    ] = None,
    data: Annotated[
        Path | None,
        typer.Option(metavar="DIR", help="Has one data directory per site. [dim]default: from the state directory[/]"),
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Verify that a deployed run matches its simulation.

    Simulates the run's configuration and seed on the sites' own data, and checks that the global model is bit-identical
    after every round. The journal determines which sites were online and which replied. If the models diverge, prints
    the round and the cause, and exits with status 1.
    """
    from simulations import parity as proof

    check_exists(data)
    with contextlib.ExitStack() as stack:
        directory = out or Path(stack.enter_context(tempfile.TemporaryDirectory()))
        progress = stack.enter_context(show_progress(run.name, quiet=as_json))
        found = proof.prove(run, directory, sites=sites, data=data, progress=progress)
    if as_json:
        console.print_json(found.as_dict())
        if found.first_divergent_round is not None:
            raise typer.Exit(proof.ParityError.exit_status)
        return
    rows = [
        (
            str(comparison.round),
            str(comparison.survivors) if comparison.round else "",
            comparison.deployed[:DIGITS],
            comparison.simulated[:DIGITS] if comparison.simulated else "",
            "yes" if comparison.is_same else "no",
        )
        for comparison in found.rounds
    ]
    console.print_table(["round", "sites", "deployed model", "simulated model", "same"], rows)
    found.check()
    rounds = len(found.rounds) - 1
    console.say(f"the global model is bit-identical after each of {rounds} rounds")
