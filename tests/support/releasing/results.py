"""The test results of a release: a committed summary of the record, and its check.

The record stays on the machine that ran the tests, and a tag is built elsewhere. So ``summarise_record`` adds each run
of a part to ``FILE``, which is committed, and ``check_results`` needs only that file and the git history. The file
keeps every run, so a pass on one machine does not hide a failure on another.

Every part must have run on one commit, the candidate. Its last run on the newest tested commit must have passed.
"""

from __future__ import annotations

import argparse
import dataclasses
import re
import subprocess
import sys
import tomllib
from collections import defaultdict
from pathlib import Path

import tomli_w

from fl import config
from fl.errors import ConfigError
from fl.system.files import write_atomic
from tests.support.record.attempts import Attempt
from tests.support.record.history import History
from tests.support.record.tree import CHANGED
from tests.support.record.tree import RELEASE_RESULTS as FILE
from tests.support.releasing.checks import ReleaseError, git, read_version, summarise

VERSION = 1
HEADER = "# The test results of the last release. `make release-results` writes this file; `make release` checks it.\n"
WRITE = "`make release-results CANDIDATE=COMMIT`"
WRITTEN_AFTER_TESTS = ("CHANGELOG.md", FILE)
"""The files that the release procedure changes after the tests. They alone do not make a commit an earlier one."""
OPTIONAL_PARTS = ("gpu",)
"""The parts that a release may lack if no machine could run them."""


@dataclasses.dataclass(frozen=True)
class Run:
    """One result of a part. The figures of a pass include the attempts that it resumed."""

    part: str
    commit: str
    started: str
    result: str
    """``passed``, ``failed`` or ``unavailable``."""
    duration_s: int
    passed: int
    skipped: int
    failures: list[str]


class Results:
    """The runs on a candidate and on the commits after it."""

    def __init__(self, root: Path, revision: str) -> None:
        self.root = root
        self.candidate = _resolve(root, revision)
        self.parts = [part for part in stages_of(root, "REQUIRED") + stages_of(root, "EXTENDED") if part != "install"]
        self.runs: list[Run] = []
        lines = git(root, "log", "--topo-order", "--ancestry-path", "--format=%H %T", f"{self.candidate}..HEAD")
        lines += git(root, "log", "--max-count=1", "--format=%H %T", self.candidate)
        self._trees = dict(line.split() for line in lines)
        """The tree of each commit, newest first. The record identifies a commit by its tree."""

    def add(self, runs: list[Run]) -> None:
        """Add the runs that are new, and that belong to this history."""
        self.runs += [run for run in runs if run.commit in self._trees and run not in self.runs]
        self.runs.sort(key=lambda run: run.started)

    def add_record(self) -> None:
        """Add the runs in the working directory's record."""
        commits = {tree: commit for commit, tree in self._trees.items()}
        for part in self.parts:
            attempts = [attempt for attempt in History(part).attempts if attempt.tree in commits]
            runs = [_run_of(attempt, attempts, commits[attempt.tree]) for attempt in attempts]
            self.add([run for run in runs if run])

    def runs_on(self, part: str, commit: str) -> list[Run]:
        tree = self._trees[commit]
        return [run for run in self.runs if run.part == part and self._trees[run.commit] == tree]

    def deciding_run(self, part: str) -> Run | None:
        """Return the last run on the newest commit that the part could run on."""
        for commit in self._trees:
            runs = [run for run in self.runs_on(part, commit) if run.result != "unavailable"]
            if runs:
                return runs[-1]
        return None

    def changes_since(self, commit: str) -> list[str]:
        names = git(self.root, "diff", "--name-only", commit, "HEAD")
        return [name for name in names if name not in WRITTEN_AFTER_TESTS]

    def problems(self) -> dict[str, str]:
        """Return what each part still lacks."""
        required_parts = stages_of(self.root, "REQUIRED")
        problems = {}
        for part in self.parts:
            run = self.deciding_run(part)
            if not self.runs_on(part, self.candidate):
                problems[part] = f"has not run on the candidate {self.candidate[:8]}"
            elif run is None:
                if part not in OPTIONAL_PARTS:
                    problems[part] = "could not run on that machine"
            elif run.result != "passed":
                problems[part] = f"failed on {run.commit[:8]}"
            elif part in required_parts and self.changes_since(run.commit):
                problems[part] = "is required, and has not run on the released source"
        return problems


def stages_of(root: Path, tier: str) -> list[str]:
    """Return the stages in one of the arrays of ``.ci/run``, such as ``EXTENDED``."""
    definitions = re.findall(r"^[A-Z]+=\(.*\)$", (root / ".ci/run").read_text(), re.MULTILINE)
    script = "\n".join([*definitions, f'echo "${{{tier}[@]}}"'])
    return subprocess.check_output(["bash", "-c", script], text=True).split()


def summarise_record(root: Path, revision: str) -> list[str]:
    """Add the working directory's record to ``FILE``, and return a line for each part that is not complete."""
    results = Results(root, revision)
    lines = []
    if (root / FILE).exists():
        earlier_candidate, runs = _read(root)
        results.add(runs)
        if earlier_candidate != results.candidate:
            lines.append(f"the candidate was {earlier_candidate[:8]}; {len(runs) - len(results.runs)} runs are dropped")
    results.add_record()
    document = {"version": VERSION, "candidate": results.candidate, "runs": list(map(dataclasses.asdict, results.runs))}
    write_atomic(root / FILE, HEADER + tomli_w.dumps(document))
    return lines + [f"{part} {problem}{_why_ignored(part)}" for part, problem in results.problems().items()]


def check_results(root: Path) -> list[str]:
    """Check ``FILE``, and return lines that name each part that did not pass at once on the released source."""
    if not (root / FILE).exists():
        raise ReleaseError(f"{FILE} is missing; run both tiers on one commit, and then {WRITE}")
    candidate, runs = _read(root)
    results = Results(root, candidate)
    results.add(runs)
    committed_runs = list(results.runs)
    results.add_record()
    if results.runs != committed_runs:
        raise ReleaseError(f"{FILE} lacks some runs of this checkout's record; run {WRITE}, and commit")
    problems = results.problems()
    if problems:
        first, problem = next(iter(problems.items()))
        raise ReleaseError(f"{first} {problem}; run {summarise(list(problems))} until it passes, and then {WRITE}")
    return _describe(results)


def _read(root: Path) -> tuple[str, list[Run]]:
    """Return the candidate and the runs in ``FILE``."""
    try:
        document = tomllib.loads((root / FILE).read_text())
        if document["version"] != VERSION:
            raise ValueError(f"its version is not {VERSION}")
        return str(document["candidate"]), [config.load(Run, run) for run in document["runs"]]
    except (ConfigError, KeyError, TypeError, ValueError) as error:
        raise ReleaseError(f"{FILE} is damaged ({error}); restore it, or delete it and run {WRITE}") from None


def _resolve(root: Path, revision: str) -> str:
    """Return the candidate's full hash. It must be in the history of HEAD, and have the same version."""
    command = ["git", "merge-base", "--is-ancestor", "--end-of-options", revision, "HEAD"]
    if subprocess.run(command, cwd=root, capture_output=True).returncode:
        fix = f"name the commit on which both tiers ran: {WRITE}"
        if git(root, "rev-parse", "--is-shallow-repository") == ["true"]:
            fix = "this clone is shallow, so run `git fetch --unshallow`"
        raise ReleaseError(f'the candidate "{revision}" is not a commit in the history of HEAD; {fix}')
    (candidate,) = git(root, "rev-parse", f"{revision}^{{commit}}")
    project = tomllib.loads("\n".join(git(root, "show", f"{candidate}:pyproject.toml")))["project"]
    if project["version"] != read_version(root):
        raise ReleaseError(
            f"the candidate {candidate[:8]} has the version {project['version']}; "
            f"run both tiers on a commit of {read_version(root)}, and then {WRITE}"
        )
    return candidate


def _run_of(attempt: Attempt, attempts: list[Attempt], commit: str) -> Run | None:
    """Return an attempt's result, or nothing if it says nothing about the commit."""
    cases = attempt.cases + [case for file in attempt.load_files() for case in file.cases]
    failures = sorted({case.name for case in cases if case.outcome == "failed"})
    if attempt.caveat == CHANGED:
        return None
    if attempt.result in ("passed", "unavailable"):
        result = attempt.result
    elif failures:
        result = "failed"
    else:
        return None

    pieces = [attempt]
    for earlier in reversed(attempts[: attempts.index(attempt)]):
        if result == "passed" and pieces[0].resumed_files and earlier.tree == attempt.tree:
            pieces.insert(0, earlier)
    files = {file.path: file for piece in pieces for file in piece.load_files()}
    outcomes = [case.outcome for file in files.values() for case in file.cases]
    return Run(
        part=attempt.part,
        commit=commit,
        started=attempt.started,
        result=result,
        duration_s=round(sum(piece.duration_s for piece in pieces)),
        passed=outcomes.count("passed"),
        skipped=outcomes.count("skipped"),
        failures=failures,
    )


def _why_ignored(part: str) -> str:
    """Return why the part's last attempt in this checkout does not count, if that is not obvious."""
    attempts = History(part).attempts
    if attempts and attempts[-1].caveat:
        return f"; its last attempt does not count, because {attempts[-1].caveat}"
    if attempts and attempts[-1].commit.endswith("-dirty"):
        return "; its last attempt ran on uncommitted changes"
    return ""


def _describe(results: Results) -> list[str]:
    passes = []
    lines = []
    for part in results.parts:
        run = results.deciding_run(part)
        if run is None:
            lines.append(f"{part} did not run, because no machine could run it")
            continue
        passes.append(run)
        runs_on_that_commit = results.runs_on(part, run.commit)
        for other in results.runs:
            if other.part == part and other.failures:
                kind = "is intermittent" if other in runs_on_that_commit else f"failed on {other.commit[:8]}"
                lines.append(f"{part} {kind}: {summarise(other.failures)}")

    parts_by_commit = defaultdict(list)
    for run in passes:
        parts_by_commit[run.commit].append(run.part)
    for commit, parts in parts_by_commit.items():
        changed = results.changes_since(commit)
        if changed:
            lines.append(f"passed on the earlier commit {commit[:8]}: {', '.join(parts)}")
            lines.append(f"  changed since: {summarise(changed)}; see git diff --stat {commit[:8]} HEAD")
        else:
            lines.append(f"passed on the released source ({commit[:8]}): {', '.join(parts)}")

    tests = sum(run.passed for run in passes)
    minutes = sum(run.duration_s for run in passes) / 60
    return [f"candidate {results.candidate[:8]}: {len(passes)} parts, {tests} tests, {minutes:.0f} min", *lines]


def main() -> None:
    parser = argparse.ArgumentParser(description=f"Add the record of this checkout to {FILE}.")
    parser.add_argument("candidate", help="the commit on which both tiers ran")
    options = parser.parse_args()
    try:
        lines = summarise_record(Path.cwd(), options.candidate)
    except (ReleaseError, OSError) as error:
        sys.exit(f"release: error: {error}")
    print(f"wrote {FILE}", *lines, sep="\n")


if __name__ == "__main__":
    main()
