"""Names what takes a round's time other than training, each with a setting that applies to the run."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from fl.config.run_kinds import is_masked
from fl.protocol import time_parts
from fl.protocol.time_parts import Process
from fl.report import formatting
from fl.secagg.parameters import MIN_SITES
from fl.secagg.profiles import PROFILES, THIN

if TYPE_CHECKING:
    from fl.journal.critical_path import RoundPath
    from fl.journal.events import UpdateLanded

MAX_OVERHEADS = 3
MIN_COMPRESSED_BYTES = 1 << 20
"""The transfer of a smaller update is mostly latency."""
_THIN_STRATEGIES = ("fedavg", "fedprox", "fedavgm", "fedadam", "fedyogi", "fedadagrad")
"""The built-in strategies that need only the mean, and have no variables."""

_CAUSES = {
    "setup": "starting the task and loading its data and model",
    "batches": "loading batches",
    "transfer": "transferring the model and the update",
    "evaluation": "evaluation at the sites",
    "centre_evaluation": "evaluation at the centre",
    "queue": "waiting for a site that is busy with another run or an earlier request",
    "stragglers": "waiting for sites that fail or do not reply",
    "retries": "waiting for attempts that are abandoned",
    "unavailable": "waiting for sites to become available",
    "secure_stages": "exchanging the keys of secure aggregation, with any wait for other runs,",
    "aggregation": "aggregation at the centre",
    "other": "the sites' other work, such as checking and encoding the update,",
}


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Overhead:
    """One reason why training is less than half of a round."""

    cause: str
    """A stable code."""
    why: str
    setting: str
    """The setting that helps; empty if none does."""
    fix: str


def overheads(
    steps_s: Mapping[str, float], paths: Sequence[RoundPath], config: Mapping[str, Any]
) -> tuple[Overhead, ...]:
    """Return the largest overheads of a run file's mean round, given the rounds in the mean."""
    causes_s = {cause: steps_s.get(cause, 0.0) for cause in _CAUSES}
    causes_s["setup"] = steps_s.get("starting", 0.0) + steps_s.get("loading", 0.0)
    # An evaluation queues, starts and loads too, and evaluating less often is the wrong remedy for that.
    evaluated_share = sum("evaluation" in path.steps_s for path in paths) / len(paths)
    repeated_s = evaluated_share * (causes_s["setup"] + causes_s["queue"])
    weights_s = causes_s | {"evaluation": causes_s["evaluation"] - repeated_s}
    largest = sorted(weights_s, key=lambda cause: -weights_s[cause])[:MAX_OVERHEADS]
    notable_s = min(time_parts.NOTABLE_SHARE * sum(steps_s.values()), weights_s[largest[0]])
    found = []
    for cause in largest:
        if weights_s[cause] >= notable_s:
            setting, fix = _remedy(cause, causes_s[cause], paths, config) or _more_work(config)
            why = f"{_CAUSES[cause]} takes {formatting.seconds(causes_s[cause])} per round"
            found.append(Overhead(cause=cause, why=why, setting=setting, fix=fix))
    return tuple(found)


def _remedy(
    cause: str, seconds: float, paths: Sequence[RoundPath], config: Mapping[str, Any]
) -> tuple[str, str] | None:
    """Return the setting against a cause and its advice; ``None`` if it is already on or does not apply."""
    updates = [path.last_update for path in paths if path.last_update]
    table = config.get("round", {})
    match cause:
        case "setup":
            return _keep_process(updates, config)
        case "batches" if ":" in config.get("task", {}).get("name", ""):
            return "num_workers", "have the task return a DataLoader with a higher num_workers, if sites have idle CPUs"
        case "batches":
            return "", "the sites need more CPUs or faster storage for this data"
        case "transfer":
            return _send_less(seconds, paths, config)
        case "evaluation" | "centre_evaluation":
            return _evaluate_less(cause, config)
        case "queue":
            return "", "start runs one after the other, or give them different sites with round.sites"
        case "stragglers" if table.get("linger_s") is None:
            return "round.linger_s", "set round.linger_s to limit the wait once the quorum has replied"
        case "stragglers" | "retries" | "unavailable":
            return "", "fl run report and fl server status show which sites are missing, and why"
    return None


def _send_less(seconds: float, paths: Sequence[RoundPath], config: Mapping[str, Any]) -> tuple[str, str] | None:
    """Return the smaller encodings that the run could use, and how many of its ``seconds`` the thin one would save."""
    sums = [path.masked_sum for path in paths if path.masked_sum]
    sizes = [update.size_bytes for path in paths if (update := path.last_update or path.masked_sum)]
    if max(sizes, default=0) < MIN_COMPRESSED_BYTES or any(total.thin for total in sums):
        return None
    secagg = config.get("secagg")
    is_packed = isinstance(secagg, Mapping) and secagg.get("profile") == "packed16"
    is_halved = is_packed or config.get("round", {}).get("encoding") not in (None, "float32")
    num_sites = max(path.num_sites for path in paths)
    thin_advice = ""
    strategy = config.get("strategy", {}).get("name", "fedavg")
    if config.get("privacy") is None and strategy in _THIN_STRATEGIES and num_sites >= MIN_SITES:
        ring = next((name for name in (THIN, "packed16") if num_sites <= PROFILES[name].max_sites), "standard")
        saved_s = seconds * (1 - (1 + PROFILES[ring].dtype.itemsize) / (6 if is_halved else 8))
        thin_advice = f'secagg.profile = "thin", which is lossy and would save about {formatting.seconds(saved_s)}'
    if sums or is_halved:
        return ("secagg.profile", f"set {thin_advice}") if thin_advice else None
    halve = 'set round.encoding = "bfloat16", which halves the upload'
    return "round.encoding", f"{halve}; or {thin_advice}" if thin_advice else halve


def _keep_process(updates: Sequence[UpdateLanded], config: Mapping[str, Any]) -> tuple[str, str] | None:
    def sites_with(process: Process) -> list[str]:
        return sorted({update.site for update in updates if update.report.get(time_parts.PROCESS) == process})

    if sites_with(Process.NEEDS_KEEP_LOADED) and not config.get("run", {}).get("keep_loaded"):
        return "run.keep_loaded", "set run.keep_loaded = true"
    if sites := sites_with(Process.NEEDS_IDLE_S):
        return "idle_s", f"ask the owner of {formatting.names(sites)} to keep the GPU or pod between tasks with idle_s"
    if sites := sites_with(Process.ENDED):
        return "", f"the process is not kept at {formatting.names(sites)}; fl site status shows the owner why"
    if sites_with(Process.LOADED) and ":" in config.get("task", {}).get("name", ""):
        return "", "a reader runs in each round if it shuffles or uses site.round; the sites' logs give the reason"
    return None


def _evaluate_less(cause: str, config: Mapping[str, Any]) -> tuple[str, str] | None:
    key = "sites_every" if cause == "evaluation" else "centre_every"
    is_separate = cause != "evaluation" or (not is_masked(config) and config.get("privacy") is None)
    every = config.get("evaluation", {}).get(key, 1)
    if is_separate and 0 < every < config.get("run", {}).get("rounds", 0):
        return f"evaluation.{key}", f"raise evaluation.{key}, which is {every}"
    return None


def _more_work(config: Mapping[str, Any]) -> tuple[str, str]:
    """Return the remedy for any fixed cost of a round."""
    if (privacy := config.get("privacy")) is not None and privacy.get("protects") != "site":
        return "", "a private round is one step, so only fewer rounds reduce this cost"
    key = "training.max_batches" if config.get("training", {}).get("max_batches") else "training.epochs"
    return key, f"raise {key}, and use fewer rounds"
