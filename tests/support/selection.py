"""Select the tests that CI runs for a commit.

* Guarantee tests always run, with all their parameters.
* A file of heavy tests runs if the code that it covers has changed. The other files take turns.
* If a change selects more than fits the time budget, the files that mirror a package come first, and the others take
  turns. The log names those that wait.
* Their cases marked ``variant`` take turns, but at least one case of each test runs.

The turn is the number of commits, so consecutive commits cover everything and amending a commit changes nothing.
``python -m tests.support.selection`` writes the selected heavy files to stdout and the reasons to stderr.
"""

import os
import re
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from fnmatch import fnmatchcase
from pathlib import Path, PurePosixPath

ROOT = Path(__file__).parents[2]
HEAVY_MARKERS = ("slow", "federation", "chaos", "browser", "ssh")
HEAVY_TURNS = 5  # coprime to every period of the variants, so that each variant meets the turn of its file
VARIANT_TURNS = 4
TURN = "its turn"

GUARANTEES = (
    # Noise and the privacy ledger
    "tests/fl/privacy/*",
    "tests/fl/flower/test_privacy_app.py",
    "tests/fl/secagg/test_secagg_noised.py",
    "tests/fl/tasks/trainer/test_per_example.py",
    "tests/fl/workflows/test_private*.py",
    "tests/e2e/test_private_run.py",
    # Kill and resume
    "tests/edge/runner/test_app_state*.py",
    "tests/fl/flower/apps/test_replay.py::test_a_crash_*",
    "tests/fl/flower/apps/test_replay.py::test_a_full_disk_*",
    "tests/fl/flower/apps/test_seed.py",
    "tests/fl/journal/test_event_log.py",
    "tests/fl/workflows/test_kill.py",
    "tests/fl/workflows/test_standardisation.py::test_killed_*",
    "tests/e2e/test_crash.py",
    # No second unmasking
    "tests/fl/aggregation/test_secure_kill.py",
    "tests/fl/flower/test_secagg_resume.py",
    "tests/fl/journal/test_snapshot.py",
    "tests/fl/secagg/test_secagg_attacks.py",
    "tests/fl/secagg/test_secagg_fuzz.py::test_mutated_messages_*",
    "tests/e2e/test_secure_federation.py",
    # The site owner's policy, and no record's content leaving a site
    "tests/fl/worker/*",
    "tests/edge/test_policy*.py",
    "tests/edge/test_datasets.py",
    "tests/edge/approvals/*",
    "tests/edge/egress/test_log.py",
    "tests/edge/test_ledger_guard.py",
    "tests/edge/runner/test_admission.py",
    "tests/edge/runner/test_unlogged_reply.py",
    "tests/edge/link/test_refusals.py",
    "tests/*/test_disclosure.py",
    # Authentication and authorisation
    "tests/server/actions/test_authorisation.py",
    "tests/server/api/test_access.py",
    "tests/server/api/test_flower_control.py",
    "tests/server/api/test_isolation.py",
    "tests/server/commands/test_projects.py",
    "tests/fl/system/test_confinement.py",
    "tests/fl/flower/apps/test_confined.py",
    "tests/server/flower/test_uploaded_fab.py",
    "tests/server/api/test_oidc.py",
    "tests/server/gateway/test_*attacks.py",
    "tests/server/registry/test_enrolment.py",
)
"""Patterns of files, or of ``file::test``, that get the marker ``guarantee``."""

_TRAINING = ("fl/workflows/", "fl/aggregation/", "fl/worker/", "fl/protocol/", "fl/flower/", "fl/runfile")
_CENTRE = ("server/control_plane/", "server/scheduler/", "server/actions/", "server/processes/", "server/flower/")
_LINK = ("fl/link/", "edge/link/", "edge/inbox", "server/gateway/")
_TASKS = ("fl/tasks/", "fl/data/")

COVERS: Mapping[str, tuple[str, ...]] = {
    "tests/docs/test_examples.py": ("examples/backbone/", "fl/tasks/trainer/"),
    "tests/docs/test_sessions.py": ("docs/", "examples/", "README.md", "fl/cli.py", "*/commands"),
    "tests/e2e/test_analyses.py": ("fl/analyses/", "fl/workflows/", "fl/aggregation/", "fl/worker/", "fl/runfile/"),
    "tests/e2e/test_apis.py": ("server/api/", "server/events/", "server/store/", "server/control_plane/"),
    "tests/e2e/test_app_requirements.py": ("fl/flower/apps/", "fl/protocol/requirements", "edge/runner/"),
    "tests/e2e/test_control_room.py": (*_CENTRE, "fl/journal/", "fl/flower/"),
    "tests/e2e/test_dashboard.py": ("server/web/", "server/views/", "server/api/", "server/events/"),
    "tests/e2e/test_database_failure.py": (
        *_CENTRE,
        "server/store/",
        "server/gateway/",
        "server/events/",
        "server/client/",
    ),
    "tests/e2e/test_disaster_recovery.py": (
        "server/backup",
        "server/actions/recovery",
        "server/registry/",
        "fl/journal/",
    ),
    "tests/e2e/test_evaluation_split.py": (*_TASKS, "fl/workflows/", "server/commands/"),
    "tests/e2e/test_federation.py": (*_TRAINING, *_CENTRE, "server/local/", "server/commands/", "fl/system/"),
    "tests/e2e/test_flower_app_recovery.py": (*_LINK, "fl/flower/", "edge/runner/"),
    "tests/e2e/test_flower_runs.py": ("fl/flower/", "server/flower/", "server/scheduler/", "edge/runner/"),
    "tests/e2e/test_flower_versions.py": ("fl/flower/", "server/flower/", "edge/runner/"),
    "tests/e2e/test_flwr_cli.py": (
        "server/api/flower_control",
        "server/views/flower_cli",
        "fl/flower/wire/control",
        "fl/flower/apps/",
        "docs/how-to/use-the-flwr-cli.md",
    ),
    "tests/e2e/test_installed.py": ("pyproject.toml", "setup.py", "MANIFEST.in", "fl/__init__", "fl/system/"),
    "tests/e2e/test_kubeflow.py": (
        *("examples/kubeflow/", "docs/how-to/use-kubeflow", "server/*/idempotency", "server/client/", "server/gates/"),
        *("server/commands/run", "server/commands/model", "server/commands/gate", "server/commands/release"),
    ),
    "tests/e2e/test_large_files.py": (*_LINK, "fl/flower/", "fl/arrays"),
    "tests/e2e/test_logs.py": ("fl/system/log_", "edge/site", "edge/runner/", "server/commands/up.py"),
    "tests/e2e/test_lost_messages.py": (*_LINK, "fl/flower/", "fl/aggregation/"),
    "tests/e2e/test_measuring.py": (*_TRAINING, "fl/queries/", "fl/metrics/", "server/commands/"),
    "tests/e2e/test_membership.py": ("server/registry/", "server/flower/"),
    "tests/e2e/test_mixed_fleet.py": (*_LINK, "fl/flower/", "fl/protocol/", "fl/secagg/", "edge/runner/"),
    "tests/e2e/test_moved_home.py": (
        *("server/backup", "server/home", "server/run_logs", "server/processes/", "server/store/"),
        *("fl/journal/", "fl/flower/serverapp_process", "fl/system/state_directory"),
    ),
    "tests/e2e/test_owner_control.py": ("edge/", "fl/worker/", "fl/privacy/", "server/gateway/", "server/views/"),
    "tests/e2e/test_owners_hours.py": (
        "edge/policy.py",
        "edge/link/",
        "fl/aggregation/",
        "fl/protocol/",
        "*/scheduler/",
    ),
    "tests/e2e/test_parity.py": (*_TRAINING, *_TASKS, "fl/strategies/", "fl/updates/", "simulations/"),
    "tests/e2e/test_personalised_run.py": ("fl/*/personalisation", "edge/personal"),
    "tests/e2e/test_pipeline.py": ("server/pipelines/", "server/gates/", "server/*/pipeline", "server/control_plane/"),
    "tests/e2e/test_report_page.py": ("fl/report/",),
    "tests/e2e/test_retention.py": ("server/retention/", "server/*/retention", "fl/flower/wire/leftovers"),
    "tests/e2e/test_rotation.py": (*_LINK, "server/registry/", "edge/identity"),
    "tests/e2e/test_route_contract.py": (*_LINK, "fl/flower/", "edge/runner/"),
    "tests/e2e/test_serving.py": ("*/serving/", "fl/predict/", "server/*/releases", "server/scheduler/rollouts"),
    "tests/e2e/test_site_state.py": (*_TRAINING, "edge/runner/", "fl/tasks/state", "simulations/parity"),
    "tests/e2e/test_site_status.py": (
        *_LINK,
        "edge/site",
        "edge/crashes",
        "edge/runner/",
        "server/registry/",
        "server/views/condition",
        "server/views/health",
    ),
    "tests/e2e/test_study_approval.py": ("edge/approvals/", "edge/admission.py", "fl/aggregation/", "fl/flower/"),
    "tests/e2e/test_unpatched_superlink.py": ("fl/flower/", "server/flower/", "server/processes/", "server/settings"),
    "tests/e2e/test_uploaded_app.py": ("fl/flower/", "fl/system/", *_CENTRE),
    "tests/e2e/test_uploaded_task.py": ("fl/flower/", "fl/config/", "fl/system/", "fl/workflows/", *_CENTRE),
    "tests/helm/test_pipelines.py": ("helm/fl-server/", "examples/gitops/", "server/*/pipeline", "server/client/"),
    "tests/helm/test_spot_nodes.py": ("helm/fl-site/", "edge/runner/pods/", "examples/spot_nodes/"),
    "tests/helm/test_centre_runs.py": ("helm/", "server/settings", "server/control_plane/"),
}
"""Path prefixes covered by the heavy files that do not mirror one package. Guarantee files need no entry."""

AFFECTS_EVERYTHING = ("constraints.txt",)

LONGEST_FIRST = (
    "tests/docs/test_sessions.py",
    "tests/e2e/test_control_room.py",
    "tests/e2e/test_federation.py",
    "tests/edge/fleet/test_ssh.py",
    "tests/edge/link/test_network.py",
    "tests/simulations/test_scenarios_shipped.py",
    "tests/fl/secagg/*_large.py",
    "tests/fl/secagg/*_fuzz.py",
    "tests/*kill*",
    "tests/e2e/*",
    "tests/server/gateway/*",
    "tests/edge/*",
)
"""The order in which heavy files start, so that no worker is left alone with a long file at the end."""

EVERY_TURN = ("tests/e2e/test_kubeflow.py",)
"""Heavy files that always run, outside the budget. Nothing else executes the Kubeflow components."""

HEAVY_BUDGET_S = 1000
"""For all workers of the heavy stage together: what the other stages leave of CI's 45 minutes."""

ESTIMATES_S = {
    "tests/docs/test_sessions.py": 1000,
    "tests/e2e/test_control_room.py": 450,
    "tests/e2e/test_federation.py": 400,
    "tests/e2e/test_flower_app_recovery.py": 300,
    "tests/e2e/test_route_contract.py": 250,
    "tests/e2e/test_serving.py": 300,
    "tests/e2e/test_site_status.py": 200,
    "tests/e2e/*": 120,
    "tests/simulations/engine/test_ray.py": 400,
    "tests/edge/fleet/test_ssh.py": 150,
    "tests/edge/link/*": 100,
    "*": 60,
}
"""Seconds that the heavy tests of a file take beside another worker; the first matching pattern applies."""


def is_guarantee(node_id: str) -> bool:
    """Whether a pytest node ID, or a whole file, matches ``GUARANTEES``."""
    file = node_id.partition("::")[0]
    return any(fnmatchcase(node_id if "::" in pattern else file, pattern) for pattern in GUARANTEES)


def start_rank(file: str) -> int:
    """A file's position in ``LONGEST_FIRST``."""
    return next((rank for rank, pattern in enumerate(LONGEST_FIRST) if fnmatchcase(file, pattern)), len(LONGEST_FIRST))


def deferred_variants(cases: Sequence[tuple[str, bool]], turn: int, *, keep_each_test: bool = True) -> set[str]:
    """The node IDs that wait for another turn.

    Args:
        cases: Each collected node ID, and whether it may be deferred.
        turn: Any ``VARIANT_TURNS`` consecutive turns run every case.
        keep_each_test: Run at least one case of each test function.
    """
    by_test: defaultdict[str, list[tuple[str, bool]]] = defaultdict(list)
    for node_id, is_variant in cases:
        by_test[node_id.partition("[")[0]].append((node_id, is_variant))
    deferred: set[str] = set()
    for offset, (_, group) in enumerate(sorted(by_test.items())):
        variants = [node_id for node_id, is_variant in group if is_variant]
        needs_one = keep_each_test and len(variants) == len(group)
        period = min(VARIANT_TURNS, len(variants)) if needs_one else VARIANT_TURNS
        deferred.update(node_id for index, node_id in enumerate(variants) if (offset + index - turn) % period)
    return deferred


def heavy_files(root: Path) -> dict[str, str]:
    """The source of each file with heavy tests, by path. Cluster tests and guarantee files have their own stages."""
    marker = re.compile(rf"pytest\.mark\.({'|'.join(HEAVY_MARKERS)})\b")
    sources = {path.relative_to(root).as_posix(): path.read_text() for path in sorted(root.glob("tests/**/test_*.py"))}
    return {
        file: source
        for file, source in sources.items()
        if marker.search(source) and not file.startswith("tests/e2e/cluster/") and not is_guarantee(file)
    }


def affects(changed: str, file: str, source: str) -> bool:
    """Whether a changed path calls for a test file with this source."""
    path, folder = PurePosixPath(changed), PurePosixPath(file).parent
    if changed == file or changed in AFFECTS_EVERYTHING:
        return True
    if changed.startswith("tests/support/"):
        name = re.escape(PurePosixPath(path.parts[2]).stem)
        return bool(re.search(rf"tests\.support(\.| import (\([^)]*|.*)\b){name}\b", source))
    if changed.startswith("tests/"):
        return path.name == "conftest.py" and folder.is_relative_to(path.parent)
    if file in COVERS:
        return any(fnmatchcase(changed, f"{prefix}*") for prefix in COVERS[file])
    # Compare two levels, as in fl/secagg. A module directly in fl/ affects the tests of all its subpackages.
    return bool(path.parent.parts) and all(a == b for a, b in zip(path.parent.parts, folder.parts[1:3], strict=False))


def select_heavy(files: Mapping[str, str], changed: Iterable[str] | None, turn: int) -> dict[str, str]:
    """The reason for each selected file. ``changed`` is ``None`` if the changes are unknown."""
    if changed is None:
        return dict.fromkeys(files, "there is no commit to compare with")
    paths, reasons = sorted(changed), {}
    for index, (file, source) in enumerate(sorted(files.items())):
        if cause := next((path for path in paths if affects(path, file, source)), None):
            reasons[file] = f"{cause} changed"
        elif (index - turn) % HEAVY_TURNS == 0:
            reasons[file] = TURN
    return reasons


def over_budget(reasons: Mapping[str, str], turn: int, budget_s: float = HEAVY_BUDGET_S) -> list[str]:
    """The selected files that wait for another turn. The tests that mirror a changed package never wait."""

    def rotated(files: list[str]) -> list[str]:
        start = turn % max(1, len(files))
        return files[start:] + files[:start]

    changed = [file for file in sorted(reasons) if reasons[file] != TURN]
    mirrored, broad = [it for it in changed if it not in COVERS], [it for it in changed if it in COVERS]
    waiting = []
    for file in [*rotated(mirrored), *rotated(broad), *rotated(sorted(reasons.keys() - changed))]:
        seconds = next(seconds for pattern, seconds in ESTIMATES_S.items() if fnmatchcase(file, pattern))
        if seconds <= budget_s or file in mirrored:
            budget_s -= seconds
        else:
            waiting.append(file)
    return waiting


def _git(root: Path, *args: str) -> str | None:
    done = subprocess.run(["git", *args], cwd=root, capture_output=True, text=True, check=False)
    return None if done.returncode else done.stdout.strip()


def base_commit(root: Path) -> str | None:
    """The merge base with ``origin/main``; on main itself, or without that ref, the parent commit."""
    base = _git(root, "merge-base", "HEAD", "origin/main")
    return base if base and base != _git(root, "rev-parse", "HEAD") else _git(root, "rev-parse", "--verify", "HEAD^")


def changed_paths(root: Path, base: str | None) -> list[str] | None:
    """Paths that differ between ``base`` and the working tree, including both names of a moved file."""
    listed = _git(root, "diff", "--name-only", "--no-renames", base, "--") if base else None
    return None if listed is None else listed.splitlines()


def main() -> None:
    """Print the selection for the turn in ``FEDFLEET_TURN``, or every heavy file if that is unset."""
    files = heavy_files(ROOT)
    if turn := os.environ.get("FEDFLEET_TURN"):
        base = os.environ.get("FEDFLEET_BASE") or base_commit(ROOT)
        reasons = select_heavy(files, changed_paths(ROOT, base), int(turn))
        reasons = {file: reason for file, reason in reasons.items() if file not in EVERY_TURN}
        waiting = {
            file: f"{reasons.pop(file)}, but the time budget is used" for file in over_budget(reasons, int(turn))
        }
        reasons |= dict.fromkeys(EVERY_TURN, "it runs in every turn")
        print(f"turn {turn}, compared with {base}: {len(reasons)} of {len(files)} heavy files", file=sys.stderr)
        for file in files:
            reason = reasons.get(file) or waiting.get(file, "unchanged")
            print(f"  {'run ' if file in reasons else 'skip'} {file}: {reason}", file=sys.stderr)
        files = {file: files[file] for file in reasons}
    print(*files, sep="\n")


if __name__ == "__main__":
    main()
