"""Implements ``fl demo``: starts a local federation, trains on digits, compares with a baseline, and predicts."""

from __future__ import annotations

import contextlib
import functools
import importlib
import importlib.util
import shlex
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import CancelledError, Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
from rich.console import Group
from rich.live import Live

from fl import console, report
from fl.data.partitioning import SplitConfig
from fl.errors import ConfigError, RunError, UnreachableError
from fl.journal import events
from fl.journal.checkpoint import model_path
from fl.journal.event_log import Reader, load_config
from fl.journal.state import Record, RunState
from fl.predict import load as load_predictor
from fl.report.condition import condition_of
from fl.report.facts.gather import gather
from fl.report.summary import summarise
from fl.runfile import RunConfig
from fl.secagg.parameters import MIN_SITES
from fl.system.gpu import assigned_gpu
from fl.system.installation import installing
from fl.system.processes.supervision import interrupt_on_signals
from fl.system.text import counted
from fl.tasks import registry
from fl.tasks.runtime.device import choose
from server.client import Client
from server.commands import progress
from server.commands.federation import site_table
from server.commands.model.model_export import export_model
from server.local import FederationConfig, LocalFederation
from server.local.shards import ShardsConfig

TASK = "digits"
EPOCHS = 6
TRAINING = {"epochs": EPOCHS, "learning_rate": 0.05, "batch_size": 32}
# Non-IID labels, as at real sites, but mild enough for FedAvg.
SPLIT = SplitConfig(kind="dirichlet", alpha=3.0, minimum=50)
SHOWN_EVERY_S = 1.0
TICK_S = 0.2
EXPORT_PACKAGES = ("onnx", "onnxscript", "onnxruntime", "pyarrow")
EXPORT_MODULES = ("torch._dynamo", "fl.tasks.export.torch_model", "onnxscript")
"""Importing these takes half of the export's time, so the baseline's thread does it early."""


def run_demo(*, sites: int, rounds: int, seed: int, home: Path, secagg: bool, device: str = "auto") -> dict[str, Any]:
    """Start a federation, train on it, train a centralised baseline, and predict with the exported model.

    Returns:
        A JSON-serialisable summary.

    Raises:
        ConfigError: If there are too few sites for secure aggregation, or the device is unavailable.
        RunError: If the run ends without a model.
    """
    began = time.monotonic()
    config = run_config(sites=sites, rounds=rounds, seed=seed, secagg=secagg, device=device)
    if device not in ("auto", "cpu"):
        choose(device)  # refuses a missing device before any process starts
    data = ShardsConfig(task=TASK, split=SPLIT, seed=seed)
    federation_config = FederationConfig(home=home, sites=sites, data=data, shares_imports=True)
    with interrupt_on_signals(), _background_baseline(config) as central, contextlib.ExitStack() as stack:
        with console.busy("starting the federation") as show:

            def progress(stage: str, done: int, total: int) -> None:
                central()  # from the first stage on, this process only waits
                show(stage, done, total)

            federation = stack.enter_context(LocalFederation(federation_config, say=console.say, progress=progress))
        with Client.of_home(federation.server.path) as client:
            journal = federation.runs / client.start_run(config=config.to_dict())
        seen = "only the sum of the updates" if secagg else "each site's update"
        console.say(f"run {journal.name}: {counted(rounds, 'round')}, {EPOCHS} epochs each at every site")
        console.say(f"the centre sees {seen}")
        state = _watch(federation, journal)
        with ThreadPoolExecutor(1) as thread:  # the processes mostly wait for each other while they stop
            stopped = thread.submit(stack.pop_all().close)
            with console.busy("training centrally"):
                reference = central().result()
            result = summary(journal, state, reference, report.write(journal), seconds=time.monotonic() - began)
            result["prediction"] = export_and_predict(journal)
            stopped.result()
    console.say("all processes have stopped")
    return result


def export_and_predict(journal: Path) -> dict[str, Any] | None:
    """Export a run's model into its journal directory, and score the held-out digits; ``None`` without the extra."""
    if not _can_export():
        console.say(
            f"to export the model and predict with it, install the extra export: {installing.command('export')}"
        )
        return None
    model, source = journal / "digits.onnx", journal / "held-out.npy"
    with console.busy("exporting the model"):
        export_model(None, str(journal), model)
    held_out: Any = registry.create(TASK, {}).centre_data()
    images, labels = (tensor.numpy() for tensor in held_out[:])
    np.save(source, (16 * images[:, 0]).astype(np.uint8))  # the original pixel values
    scores = load_predictor(model).predict(source)
    label = int(scores["label"][0])
    return {
        "model": str(model),
        "input": str(source),
        "accuracy": float((scores["label"] == labels).mean()),
        "label": label,
        "probability": float(scores[f"probability_{label}"][0]),
        "true_label": int(labels[0]),
    }


def _can_export() -> bool:
    return all(importlib.util.find_spec(name) for name in EXPORT_PACKAGES)


def run_config(*, sites: int, rounds: int, seed: int, secagg: bool, device: str = "auto") -> RunConfig:
    """Return the demo's run configuration.

    Raises:
        ConfigError: If there are too few sites for secure aggregation.
    """
    if secagg and sites < MIN_SITES:
        raise ConfigError(
            f"--num-sites is {sites}, but secure aggregation needs at least {MIN_SITES}: "
            "a sum of two reveals both updates",
            hint="--num-sites 3, or --no-secagg",
        )
    tables: dict[str, Any] = {
        "task": {"name": TASK},
        "run": {"name": "demo", "rounds": rounds, "seed": seed},
        "training": {**TRAINING, "device": device},
        "round": {"min_online": sites},
        # The centre's held-out digits, which no site receives, also evaluate the centralised baseline.
        "evaluation": {"sites_every": 0, "centre_every": 1},
    }
    tables["secagg"] = {} if secagg else False
    return RunConfig.from_dict(tables)


@contextlib.contextmanager
def _background_baseline(config: RunConfig) -> Iterator[Callable[[], Future[Mapping[str, float]]]]:
    """Yield a function that starts the baseline's thread, once. Leaving the block cancels it."""
    is_over = threading.Event()

    def check_cancelled(done: int, total: int) -> None:
        if is_over.is_set():
            raise CancelledError

    def train() -> Mapping[str, float]:
        metrics = train_centralised(config, check_cancelled)
        for name in EXPORT_MODULES if _can_export() else ():
            if not is_over.is_set():
                importlib.import_module(name)
        return metrics

    with ThreadPoolExecutor(1) as thread:
        try:
            yield functools.cache(lambda: thread.submit(train))
        finally:
            is_over.set()


def train_centralised(config: RunConfig, on_progress: Callable[[int, int], None] | None = None) -> Mapping[str, float]:
    """Train the same model on the pooled data for the same number of epochs, and return its held-out metrics."""
    from fl.tasks.trainer.loop import centralised

    task = registry.create(TASK, {})
    epochs = config.run.rounds * config.training.epochs
    return centralised(task, config.training, epochs=epochs, seed=config.run.seed, progress=on_progress).metrics


def summary(
    journal: Path,
    state: RunState,
    reference: Mapping[str, float],
    report_path: Path,
    *,
    seconds: float,
) -> dict[str, Any]:
    """Return a JSON-serialisable summary of the demo."""
    last = state.committed_rounds
    facts = gather(journal)
    rounds = facts.rounds
    metrics = state.rounds[last].evaluated["centre"].metrics
    return {
        "run": journal.name,
        "status": state.status,
        "condition": facts.condition.name,
        "rounds": last,
        "accuracy": metrics["accuracy"],
        "central_accuracy": reference["accuracy"],
        "points_below_central": 100 * (reference["accuracy"] - metrics["accuracy"]),
        "seconds": seconds,
        "sent_bytes": sum(entry.sent_bytes for entry in rounds),
        "received_bytes": sum(entry.received_bytes for entry in rounds),
        "journal": str(journal),
        "model": str(model_path(journal, last)),
        "report": str(report_path),
    }


def _watch(federation: LocalFederation, journal: Path) -> RunState:
    """Follow the run to its end: a live table on a terminal, otherwise log lines."""
    state = RunState()
    if not console.err.is_terminal:
        with console.busy("the sites are training"):
            for record in _records(federation, journal, tick=federation.poll):
                state.apply(record)
                if _is_gpu_warning(record):  # the baseline has printed it, for the same GPU
                    continue
                if (line := progress.line(record)) is not None and not isinstance(record.event, events.RunEnded):
                    console.say(line)
        console.say(_outcome(journal, state))
        return state
    with Live(console=console.err, auto_refresh=False) as live:
        show = _live_refresher(live, federation, state)
        try:
            for record in _records(federation, journal, tick=show):
                state.apply(record)
        finally:
            live.update(progress.table(state), refresh=True)
    if summarise(state, load_config(journal), journal).failure_lines():
        console.warn(_outcome(journal, state))
    return state


def _is_gpu_warning(record: Record) -> bool:
    warnings = record.event.warnings if isinstance(record.event, events.DataChecked) else ()
    return bool(warnings) and all(warning.endswith(assigned_gpu.WARNINGS) for warning in warnings)


def _outcome(journal: Path, state: RunState) -> str:
    summary = summarise(state, load_config(journal), journal)
    details = [state.ended.reason if state.ended else "", *summary.failure_lines()]
    return f"run {condition_of(state.status, summary).label}: {'; '.join(details)}"


def _records(federation: LocalFederation, journal: Path, *, tick: Callable[[], None]) -> Iterator[Record]:
    """Yield the journal's records as they are written, until the run completes.

    Raises:
        RunError: If the run fails or is stopped.
    """
    reader, checked_at = Reader(journal), time.monotonic()
    with Client.of_home(federation.server.path) as client:
        while True:
            for record in reader.more():
                yield record
                if isinstance(record.event, events.RunEnded) and record.event.status == "completed":
                    return
            tick()
            time.sleep(TICK_S)
            if time.monotonic() - checked_at > SHOWN_EVERY_S:
                checked_at = time.monotonic()
                with contextlib.suppress(UnreachableError):  # while the control plane restarts
                    row = client.run(journal.name).row
                    if row.state in ("failed", "stopped"):
                        raise RunError(f"run {row.name} {row.words}", hint=f"fl run report {shlex.quote(str(journal))}")


def _live_refresher(live: Live, federation: LocalFederation, state: RunState) -> Callable[[], None]:
    """Return a callback that supervises the federation and redraws the display once per second."""
    drawn = float("-inf")
    sites = federation.status()

    def tick() -> None:
        nonlocal drawn, sites
        federation.poll()
        if time.monotonic() - drawn < SHOWN_EVERY_S:
            return
        with contextlib.suppress(UnreachableError):  # while the SuperLink restarts
            sites = federation.status()
        live.update(Group(site_table(sites), "", progress.table(state)), refresh=True)
        drawn = time.monotonic()

    return tick
