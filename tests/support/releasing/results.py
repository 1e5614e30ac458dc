"""The test results of a release: a committed summary of the record, and its check.

The record stays on the machine that ran the tests, and a tag is built elsewhere. So ``summarise_record`` copies each
part's result into ``FILE``, which is committed, and ``check_results`` needs only that file and the git history.

Every part must have run on one commit, the candidate, and have passed on it or on a later commit.
"""

from __future__ import annotations

import argparse
import re
import subprocess
import sys
import tomllib
from collections import defaultdict
from pathlib import Path
from typing import Any

import tomli_w

from fl.system.files import write_atomic
from tests.support.record.attempts import Attempt
from tests.support.record.history import History
from tests.support.releasing.checks import RECORD, ReleaseError, git, read_version, summarise

FILE = "tests/release_results.toml"
VERSION = 1
HEADER = "# The test results of the last release. `make release-results` writes this file; `make release` checks it.\n"
WRITE_COMMAND = "make release-results CANDIDATE=COMMIT"
WRITTEN_AFTER_TESTS = ("CHANGELOG.md", RECORD, FILE)
"""The files that the release procedure changes after the tests. They alone do not make a commit an earlier one."""
OPTIONAL_PARTS = ("gpu",)
"""The parts that a release may lack if the machine cannot run them."""
FINISHED = ("passed", "failed", "out of time", "unavailable")

Entry = dict[str, Any]


def stages_of(root: Path, tier: str) -> list[str]:
    """Return the stages in one of the arrays of ``.ci/run``, such as ``EXTENDED``."""
    definitions = re.findall(r"^[A-Z]+=\(.*\)$", (root / ".ci/run").read_text(), re.MULTILINE)
    script = "\n".join([*definitions, f'echo "${{{tier}[@]}}"'])
    return subprocess.check_output(["bash", "-c", script], text=True).split()


def parts_of(root: Path) -> list[str]:
    """Return the recorded parts of both tiers."""
    stages = stages_of(root, "REQUIRED") + stages_of(root, "EXTENDED")
    return [stage for stage in stages if stage != "install"]


def summarise_record(root: Path, revision: str) -> list[str]:
    """Write ``FILE`` from the working directory's record, and return the parts that have yet to run or pass.

    The file's earlier results for the same candidate stay, so that the parts can run on several machines.
    """
    candidate = _resolve(root, revision)
    commits = _commits_by_tree(root, candidate)
    earlier = _read(root) if (root / FILE).exists() else {}
    entries = earlier["parts"] if earlier.get("candidate") == candidate else {}
    parts = {}
    for part in parts_of(root):
        parts[part] = _update_entry(entries.get(part, {}), History(part), commits)
    document = {"version": VERSION, "candidate": candidate, "parts": parts}
    write_atomic(root / FILE, HEADER + tomli_w.dumps(document))
    return [part for part, entry in parts.items() if not _is_complete(part, entry)]


def check_results(root: Path) -> list[str]:
    """Check ``FILE``, and return lines that name each part that did not pass at once on the released source."""
    if not (root / FILE).exists():
        raise ReleaseError(f"{FILE} is missing; run both tiers on one commit, and then `{WRITE_COMMAND}`")
    document = _read(root)
    candidate = _resolve(root, document["candidate"])
    commits = _commits_by_tree(root, candidate)
    entries = {part: document["parts"].get(part, {}) for part in parts_of(root)}

    not_run = [part for part, entry in entries.items() if "on_candidate" not in entry]
    if not_run:
        raise ReleaseError(
            f"{FILE} has no result of {summarise(not_run)} on the candidate {candidate[:8]}; "
            f"run the missing parts on that commit, and then `{WRITE_COMMAND}`"
        )
    failing = []
    for part, entry in entries.items():
        if not _is_complete(part, entry) or _has_failure(History(part), commits):
            failing.append(part)
    if failing:
        raise ReleaseError(
            f"{summarise(failing)} must still pass; commit a fix, run the affected parts, and then `{WRITE_COMMAND}`"
        )
    for part, entry in entries.items():
        if entry.get("passed_on", candidate) not in commits.values():
            raise ReleaseError(
                f"{part} passed on {entry['passed_on'][:8]}, which is not between the candidate and HEAD; "
                f"run it again, and then `{WRITE_COMMAND}`"
            )
    return _describe(root, candidate, entries)


def _read(root: Path) -> dict[str, Any]:
    fix = f"delete it, and run `{WRITE_COMMAND}`"
    try:
        document = tomllib.loads((root / FILE).read_text())
    except tomllib.TOMLDecodeError as error:
        raise ReleaseError(f"{FILE} is damaged ({error}); {fix}") from None
    if document.get("version") != VERSION or not {"candidate", "parts"} <= set(document):
        raise ReleaseError(f"{FILE} is not a summary of version {VERSION}; {fix}")
    return document


def _resolve(root: Path, revision: str) -> str:
    """Return the candidate's full hash. It must be in the history of HEAD, and have the same version."""
    is_ancestor = subprocess.run(
        ["git", "merge-base", "--is-ancestor", "--end-of-options", revision, "HEAD"], cwd=root, capture_output=True
    )
    if is_ancestor.returncode:
        raise ReleaseError(
            f'the candidate "{revision}" is not in the history of HEAD; '
            f"name the commit on which both tiers ran: `{WRITE_COMMAND}`"
        )
    (candidate,) = git(root, "rev-parse", f"{revision}^{{commit}}")
    project = tomllib.loads("\n".join(git(root, "show", f"{candidate}:pyproject.toml")))["project"]
    if project["version"] != read_version(root):
        raise ReleaseError(
            f"the candidate {candidate[:8]} has the version {project['version']}; "
            f"run both tiers on a commit of {read_version(root)}, and then `{WRITE_COMMAND}`"
        )
    return candidate


def _commits_by_tree(root: Path, candidate: str) -> dict[str, str]:
    """Return the candidate and the later commits, oldest first. The record identifies them by their trees."""
    lines = git(root, "log", "--max-count=1", "--format=%T %H", candidate)
    lines += git(root, "log", "--reverse", "--ancestry-path", "--format=%T %H", f"{candidate}..HEAD")
    commits: dict[str, str] = {}
    for line in lines:
        tree, commit = line.split()
        commits.setdefault(tree, commit)
    return commits


def _update_entry(earlier: Entry, history: History, commits: dict[str, str]) -> Entry:
    """Return a part's entry, with the results of this machine in place of the earlier ones."""
    finished = [attempt for attempt in history.attempts if attempt.result in FINISHED and not attempt.caveat]
    on_candidate = [attempt for attempt in finished if attempt.tree == next(iter(commits))]
    entry = dict(earlier)
    if on_candidate:
        entry["on_candidate"] = on_candidate[0].result
    result_on_candidate = {key: value for key, value in entry.items() if key == "on_candidate"}
    if _has_failure(history, commits):
        return result_on_candidate

    passed_trees = {attempt.tree for attempt in finished if attempt.result == "passed"}
    for tree, commit in reversed(commits.items()):
        if tree in passed_trees:
            return {**result_on_candidate, "passed_on": commit, **_figures(history, tree)}
        if commit == earlier.get("passed_on"):
            break
    return entry


def _has_failure(history: History, commits: dict[str, str]) -> bool:
    return any(attempt.tree in commits for attempt in history.failures.values())


def _figures(history: History, tree: str) -> Entry:
    """Return the counts and the duration of a part's last pass on a tree, including the attempts that it resumed."""
    attempts = [attempt for attempt in history.attempts if attempt.tree == tree]
    pieces: list[Attempt] = []
    for attempt in reversed(attempts):
        if pieces or attempt.result == "passed":
            pieces.insert(0, attempt)
            if not attempt.resumed_files:
                break
    results = {result.path: result for attempt in pieces for result in attempt.load_files() if result.has_passed}
    outcomes = [case.outcome for result in results.values() for case in result.cases]
    figures: Entry = {
        "passed": outcomes.count("passed"),
        "skipped": outcomes.count("skipped"),
        "duration_s": round(sum(attempt.duration_s for attempt in pieces)),
    }
    recoveries = history.recoveries.items()
    intermittent = [name for name, recovery in recoveries if recovery.is_on_one_tree and recovery.passed.tree == tree]
    if intermittent:
        figures["intermittent"] = sorted(intermittent)
    return figures


def _is_complete(part: str, entry: Entry) -> bool:
    if part in OPTIONAL_PARTS and entry.get("on_candidate") == "unavailable":
        return True
    return "on_candidate" in entry and "passed_on" in entry


def _describe(root: Path, candidate: str, entries: dict[str, Entry]) -> list[str]:
    tests = sum(entry.get("passed", 0) for entry in entries.values())
    minutes = sum(entry.get("duration_s", 0) for entry in entries.values()) / 60
    lines = [f"every part ran on the candidate {candidate[:8]}; tests that passed: {tests}, in {minutes:.0f} min"]
    parts_by_commit = defaultdict(list)
    for part, entry in entries.items():
        if "passed_on" not in entry:
            lines.append(f"{part} could not run on that machine")
            continue
        parts_by_commit[entry["passed_on"]].append(part)
        if entry["on_candidate"] != "passed":
            lines.append(f"{part} did not pass there at first ({entry['on_candidate']})")
        lines += [f"{part} has an intermittent test: {name}" for name in entry.get("intermittent", [])]
    for commit, parts in parts_by_commit.items():
        changed = [name for name in git(root, "diff", "--name-only", commit, "HEAD") if name not in WRITTEN_AFTER_TESTS]
        if changed:
            lines.append(f"passed on the earlier commit {commit[:8]}: {', '.join(parts)}")
            lines.append(f"  changed since: {summarise(changed)}; see git diff --stat {commit[:8]} HEAD")
        else:
            lines.append(f"passed on the released source ({commit[:8]}): {', '.join(parts)}")
    return lines


def main() -> None:
    parser = argparse.ArgumentParser(description=f"Write {FILE} from the record of this checkout.")
    parser.add_argument("candidate", help="the commit on which both tiers ran")
    options = parser.parse_args()
    try:
        pending = summarise_record(Path.cwd(), options.candidate)
    except (ReleaseError, OSError) as error:
        sys.exit(f"release: error: {error}")
    print(f"wrote {FILE}; " + (f"still to run or pass: {' '.join(pending)}" if pending else "every part has passed"))


if __name__ == "__main__":
    main()
