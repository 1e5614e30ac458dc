"""Begin or end an attempt at a part of the tests, or print the record. ``.ci/run`` calls this in the project's root."""

from __future__ import annotations

import argparse
import sys
from datetime import UTC, datetime
from pathlib import Path

from fl.errors import StorageError
from tests.support.record.attempts import DIRECTORY, Attempt, Case, directories_of
from tests.support.record.history import History
from tests.support.record.report import describe_part, describe_problems
from tests.support.record.tree import CHANGED, current_tree, describe_commit

RESULTS = {0: "passed", 77: "unavailable", 124: "out of time", 137: "out of time"}
"""By the exit status of a stage. Any other is a failure or an interruption."""


def begin(part: str, *, resume: bool) -> None:
    """Print the directory of a new attempt, or nothing if a resumed part has already passed."""
    tree = current_tree(Path.cwd())
    resumed_files = []
    if resume:
        history = History(part)
        if history.has_passed(tree):
            return
        resumed_files = sorted(history.passed_files(tree))
        print(f"files that have passed on this tree, and are not repeated: {len(resumed_files)}", file=sys.stderr)
    last_number = max((int(directory.name) for directory in directories_of(part)), default=0)
    directory = DIRECTORY / part / str(last_number + 1)
    directory.mkdir(parents=True)
    commit = describe_commit(Path.cwd(), tree)
    started = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
    Attempt(directory, tree, commit, started, resumed_files=resumed_files).save()
    print(directory)


def end(directory: Path, *, status: int, seconds: float, last_line: str) -> None:
    """Store the result of a stage, and print why it does not count if it is incomplete."""
    attempt = Attempt.load(directory)
    if status in RESULTS:
        attempt.result = RESULTS[status]
    elif attempt.result != "interrupted":
        attempt.result = "failed"
    attempt.duration_s = seconds
    if current_tree(Path.cwd()) != attempt.tree:
        attempt.caveat = CHANGED
    if attempt.result == "passed" and attempt.caveat:
        attempt.result = "incomplete"
        print(f", but is recorded as incomplete: {attempt.caveat}")
    if attempt.result == "out of time":
        names = [case.name for case in attempt.cases] or [attempt.part]
        attempt.cases = [Case(name, "failed", detail="the part ran out of time, or was killed") for name in names]
    if attempt.result == "failed":
        outcomes = [case.outcome for result in attempt.load_files() for case in result.cases]
        if "failed" not in outcomes:
            attempt.cases.append(Case(attempt.part, "failed", seconds, last_line))
    attempt.save()


def report(parts: list[str], *, slowest: int) -> None:
    tree = current_tree(Path.cwd())
    for part in parts:
        for line in describe_part(part, History(part), tree, slowest=slowest):
            print(line)


def problems(parts: list[str]) -> None:
    tree = current_tree(Path.cwd())
    for part in parts:
        for line in describe_problems(History(part), tree):
            print(f"{part}: {line}")


def main() -> None:
    parser = argparse.ArgumentParser(prog="record", description=__doc__)
    commands = parser.add_subparsers(required=True)
    parsers = {}
    for function in (begin, end, report, problems):
        parsers[function.__name__] = commands.add_parser(function.__name__)
        parsers[function.__name__].set_defaults(function=function)
    parsers["begin"].add_argument("part")
    parsers["begin"].add_argument("--resume", action="store_true")
    parsers["end"].add_argument("directory", type=Path)
    parsers["end"].add_argument("--status", type=int, required=True)
    parsers["end"].add_argument("--seconds", type=float, required=True)
    parsers["end"].add_argument("--last-line", required=True)
    parsers["report"].add_argument("parts", nargs="*")
    parsers["report"].add_argument("--slowest", type=int, required=True)
    parsers["problems"].add_argument("parts", nargs="*")
    arguments = vars(parser.parse_args())
    function = arguments.pop("function")
    try:
        function(**arguments)
    except (OSError, StorageError) as error:
        sys.exit(f"record: error: {error}")


if __name__ == "__main__":
    main()
