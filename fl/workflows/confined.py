"""Centralised evaluation of an uploaded task, and the files in which the scheduler grants access to uploaded code.

Each evaluation is one confined process (``fl.system.confinement.centre_confinement``), which receives the code, the
configuration and the model, and returns JSON. The ServerApp validates that JSON like a site's reply.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import logging
import logging.handlers
import os
import traceback
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from fl.arrays import Arrays
from fl.config import load, to_dict
from fl.config.names import printable
from fl.errors import ConfigError, FLError, JournalError, ProcessError, RunError
from fl.metrics.diagnostic import MAX_MATRIX_CLASSES, RISK_GROUPS, Tables
from fl.projects import manifest, plugins
from fl.runfile import RunConfig, options
from fl.system.confinement import centre_confinement, stdlib
from fl.system.files import state_directory, write_atomic
from fl.tasks import registry
from fl.workflows import central_evaluation
from fl.workflows.central_evaluation import PRIVATE_LOG

log = logging.getLogger(__name__)

GRANTS_FILE = "grants.json"
"""File in a journal with the paths that its uploaded code may read. The scheduler writes it before each start."""
SECAGG_FILE = "secagg-directory.json"
"""File in an uploaded app's journal with the location of the centre's credentials. Its run config is not trusted."""
_CPU_LIMIT_FILE = "cpu-limit.json"

TIMEOUT_S = 3600.0
MAX_METRICS, MAX_METRIC_CHARS, MAX_MESSAGE_CHARS, MAX_WARNINGS = 256, 64, 1000, 20


def save_grants(journal: Path, paths: Sequence[Path]) -> None:
    """Record the paths that a journal's uploaded code may read."""
    write_atomic(journal / GRANTS_FILE, _dump(journal, [str(path) for path in paths]))


def load_grants(journal: Path) -> list[Path]:
    """Invert ``save_grants``; raises ``JournalError`` if the file cannot be read."""
    return [Path(path) for path in _load(journal / GRANTS_FILE)]


def save_secagg_directory(journal: Path, directory: Path) -> None:
    """Record where the credentials for an uploaded app's secure aggregation are."""
    write_atomic(journal / SECAGG_FILE, _dump(journal, str(directory)))


def load_secagg_directory(journal: Path) -> Path:
    """Invert ``save_secagg_directory``; raises ``JournalError`` if the file cannot be read."""
    return Path(_load(journal / SECAGG_FILE))


def save_cpu_limit(journal: Path, limit_s: int | None) -> None:
    if limit_s:
        write_atomic(journal / _CPU_LIMIT_FILE, str(limit_s))
    else:
        (journal / _CPU_LIMIT_FILE).unlink(missing_ok=True)


def load_cpu_limit(journal: Path) -> int:
    return int(_load(journal / _CPU_LIMIT_FILE)) if (journal / _CPU_LIMIT_FILE).exists() else 0


def _dump(journal: Path, paths: object) -> str:
    return json.dumps(state_directory.contract(paths, journal.resolve().parent.parent))


def _load(path: Path) -> Any:
    try:
        return state_directory.expand(json.loads(path.read_bytes()), path.resolve().parents[2])
    except (OSError, ValueError) as err:
        raise JournalError(f"cannot read {path}: {err}", hint="fl run resume rewrites it") from err


@dataclasses.dataclass(frozen=True, slots=True)
class _Request:
    files: Mapping[str, bytes]
    tables: Mapping[str, Any]
    agreed: Mapping[str, Any]
    arrays: Arrays | None
    """``None`` only checks that the task loads and has data."""


class ConfinedEvaluator:
    """A ``CentreEvaluation`` for an uploaded task. It loads the task once now, so that a mistake fails the run early.

    Args:
        config: The run's configuration.
        files: The uploaded module.
        journal: The run's directory.
        base: The folder of the run's sent base model, which the task may read.

    Raises:
        RunError: If the task fails, here or in an evaluation.
    """

    def __init__(
        self, config: RunConfig, files: Mapping[str, bytes], journal: Path, *, base: Path | None = None
    ) -> None:
        self._request, self._journal = _Request(files, config.to_dict(), {}, None), journal
        self._warnings: set[str] = set()
        self._readable, self._cpu_limit_s = load_grants(journal), load_cpu_limit(journal)
        if base:
            self._readable.append(base)
        self._run(None)

    def amend(self, agreed: Mapping[str, Any]) -> None:
        """See ``fl.protocol.port.Amendable``."""
        self._request = dataclasses.replace(self._request, agreed={**self._request.agreed, **agreed})

    def __call__(self, arrays: Arrays) -> tuple[int, dict[str, float]]:
        """Evaluate a model, and return the number of examples and the metrics."""
        reply = self._run(dict(arrays))
        num_examples, metrics = reply.get("num_examples"), reply.get("metrics")
        if not (type(num_examples) is int and 0 <= num_examples < 2**31 and _are_metrics(metrics)):
            raise RunError(
                "evaluation at the centre: the task returned invalid metrics",
                hint=f"return up to {MAX_METRICS} numbers, with names of up to {MAX_METRIC_CHARS} characters",
            )
        self.tables = _tables(reply.get("tables"))
        return num_examples, reply["metrics"]

    def _run(self, arrays: Arrays | None) -> dict[str, Any]:
        request = dataclasses.replace(self._request, arrays=arrays)
        try:
            reply = json.loads(
                centre_confinement.call(
                    f"{__name__}:_evaluate",
                    request,
                    readable=self._readable,
                    timeout_s=TIMEOUT_S,
                    cpu_limit_s=self._cpu_limit_s,
                )
            )
        except ProcessError as err:
            raise RunError(f"evaluation at the centre: {err.message}", hint=err.hint) from None
        except (ValueError, RecursionError):
            reply = None
        if not isinstance(reply, dict) or not isinstance(warnings := reply.get("warnings"), list):
            raise RunError("evaluation at the centre: the task's process returned no result")
        if details := reply.get("details"):
            text = "".join(f"{printable(line)}\n" for line in str(details).splitlines())
            write_atomic(self._journal / PRIVATE_LOG, text, mode=0o600)
        for warning in map(_message, warnings[:MAX_WARNINGS]):
            if warning not in self._warnings and len(self._warnings) < MAX_WARNINGS:
                self._warnings.add(warning)
                log.warning("%s", warning)
        if "error" in reply:
            raise RunError(
                _message(reply["error"]),
                hint="at the centre, an uploaded task has no network and reads only its project's paths in server.toml",
            )
        return reply


def _are_metrics(metrics: object) -> bool:
    return (
        isinstance(metrics, dict)
        and len(metrics) <= MAX_METRICS
        and all(
            0 < len(name) <= MAX_METRIC_CHARS and name.isprintable() and isinstance(value, float)
            for name, value in metrics.items()
        )
    )


def _tables(values: object) -> Tables | None:
    """Parse the untrusted tables of a reply."""
    with contextlib.suppress(ConfigError):
        tables = load(Tables, values if isinstance(values, dict) else {})
        matrix, curve = tables.confusion_matrix, tables.calibration_curve
        is_square = len(matrix) <= MAX_MATRIX_CLASSES and all(len(row) == len(matrix) for row in matrix)
        has_risks = len(curve) <= RISK_GROUPS and all(0 <= at.predicted <= 1 and 0 <= at.observed <= 1 for at in curve)
        if is_square and has_risks:
            return tables
    raise RunError("evaluation at the centre: the task returned an invalid confusion matrix or calibration curve")


def _message(value: object) -> str:
    return printable(str(value)[:MAX_MESSAGE_CHARS])


def _evaluate(request: _Request) -> bytes:
    """Run in the confined process."""
    modules, private_log = Path(plugins.MODULES_DIRECTORY).resolve(), Path(PRIVATE_LOG).resolve()
    warnings = logging.handlers.BufferingHandler(capacity=10_000)
    central_evaluation.log.addHandler(warnings)
    reply: dict[str, Any] = {}
    try:
        plugins.write_files(request.files, modules)
        if manifest.FILE in request.files:
            os.chdir(modules)
        config = RunConfig.from_dict(request.tables)
        task = registry.create(config.task["name"], options(config.task), search_path=modules)
        task = task.with_options(request.agreed) if request.agreed else task
        evaluate = central_evaluation.centre_evaluation(config, task, private_log=private_log)
        if evaluate and request.arrays is not None:
            num_examples, metrics = evaluate(request.arrays)
            reply = {"num_examples": num_examples, "metrics": {name: float(value) for name, value in metrics.items()}}
            reply["tables"] = to_dict(getattr(evaluate, "tables", Tables()))
    except FLError as err:
        reply = {"error": stdlib.explain(err.message, err)}
    except Exception as err:  # from the task's constructor
        reason = stdlib.explain(f"evaluation at the centre: {type(err).__name__}", err)
        reply = {"error": reason, "details": traceback.format_exc()}
    if private_log.exists():
        reply["details"] = private_log.read_text(encoding="utf-8")[:100_000]
    return json.dumps({**reply, "warnings": [record.getMessage() for record in warnings.buffer]}).encode()
