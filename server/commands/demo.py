"""``fl demo``: options and output. The implementation (``demo_run``) is imported late, because that takes seconds."""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import Annotated, Any

import typer

from fl import console
from fl.commands.output import print_result
from fl.flower.wire.versions import require_supported_flower
from fl.system.machine import memory, portable
from fl.system.processes import fork_server
from fl.system.text import counted
from server.commands.options import NumSites
from server.processes.discovery import choose_home

ROUNDS = 4
SEED = 2


def demo(
    sites: NumSites = 3,
    rounds: Annotated[int, typer.Option(help="Number of rounds.")] = ROUNDS,
    seed: Annotated[int, typer.Option(help="Random seed.")] = SEED,
    home: Annotated[Path | None, typer.Option(help="State directory. [dim]default: .fedfleet[/]")] = None,
    no_secagg: Annotated[
        bool, typer.Option("--no-secagg", help="Disable secure aggregation: faster, but the centre sees each update.")
    ] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print the result as JSON.")] = False,
    *,
    device: Annotated[str, typer.Option(help="Device to train on: auto, cuda, xpu, mps or cpu.")] = "auto",
) -> None:
    """Run a demo of federated versus centralised training.

    Starts a SuperLink and real SuperNodes on this computer, each with its own partition of 1,797 handwritten digits.
    Then exports the model and predicts with it. Needs Linux.
    """
    portable.require_linux("fl demo", "fl sim run first-steps simulates a federation on any computer")
    require_supported_flower()
    home = choose_home(home)
    console.say(f"starting a SuperLink and {counted(sites, 'site')} in {home}")
    memory.raise_gc_threshold()
    with console.busy("importing Flower and torch"):
        from server.commands.demo_run import run_demo
    result = run_demo(sites=sites, rounds=rounds, seed=seed, home=home, secagg=not no_secagg, device=device)
    memory.skip_gc_at_exit()
    fork_server.skip_torch_finalizers()
    print_result(result, lambda: _print(result), as_json=as_json)


def _print(result: dict[str, Any]) -> None:
    accuracy, central = 100 * result["accuracy"], 100 * result["central_accuracy"]
    sent, received = console.human_bytes(result["sent_bytes"]), console.human_bytes(result["received_bytes"])
    rows = [
        ("accuracy", f"{accuracy:.1f} % federated, {central:.1f} % centralised"),
        ("took", f"{console.human_seconds(result['seconds'])} for {counted(result['rounds'], 'round')}"),
        ("traffic", f"{sent} to the sites, {received} back; no example left its site"),
        ("model", result["model"]),
        ("journal", result["journal"]),
        ("report", result["report"]),
    ]
    if found := result["prediction"]:
        first = f"the first held-out digit, a {found['true_label']}, is classified as {found['label']}"
        rows += [
            ("exported", found["model"]),
            ("prediction", f"{first} with probability {found['probability']:.3f}"),
            ("predict all", shlex.join(["fl", "model", "predict", found["model"], found["input"]])),
        ]
    console.print_table(["", ""], rows)
