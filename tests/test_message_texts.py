"""No code branches on the wording of fedfleet's own messages; see ``fl.causes``.

The search is a heuristic. It finds a literal, a constant or a pattern that is applied to a value with a message's name.
"""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
NAMES = "reason|refusal|because|message|hint|public|warning|note|waits_for|advice|words|details"
TEXT = rf"(?:str\(|\()?(?:\w+\.)*(?:{NAMES}|(?<=str\()err(?:or)?|(?<=\.)command)\b(?: or \"\")?\)?(?:\.lower\(\))?"
CONSTANT = r"(?:\w+\.)?_?[A-Z][A-Z_]+\b"
WORDS = rf"(?:f?\"[^\"]*[a-z]{{3}}[^\"]*\"|{CONSTANT})"
BRANCH = re.compile(
    rf"{WORDS} (?:not )?in {TEXT}(?![.\[\w])"
    rf"|\b{TEXT}\.(?:starts|ends)with\(\(?{WORDS}"
    rf"|\b{TEXT} [!=]= (?:f?\"[^\"]* |{CONSTANT})"
    rf"|\.(?:search|match|fullmatch)\((?:r?f?\".*\", )?{TEXT}(?![.\[\w])"
)
CANDIDATE = re.compile(r'["A-Z] (?:not )?in |swith\(|[!=]= |search\(|match\(')

EXEMPT = {
    # Messages of Python, torch, Flower, gRPC, Kubernetes and nvidia-smi
    "fl/commands/task.py": 1,
    "fl/flower/wire/bundles.py": 1,
    "fl/tasks/data/loading/dtypes.py": 1,
    "fl/tasks/trainer/rank_processes.py": 1,
    "fl/tasks/data/loading/structure.py": 1,
    "fl/tasks/runtime/device.py": 1,
    "fl/tasks/trainer/loops/built_in.py": 1,
    "fl/tasks/trainer/measurements.py": 2,
    "edge/connection/diagnosis.py": 3,
    "edge/fleet/doctor.py": 1,
    "edge/runner/executors/pods/cluster.py": 1,
    "edge/runner/executors/pods/shortages.py": 1,
    "server/scheduler/loop.py": 1,
    "simulations/engine/vectorised/executor.py": 1,
    # A type hint or a dictionary
    "fl/projects/plugins.py": 1,
    "edge/fleet/connections.py": 1,
    "edge/runner/executors/warm/executor.py": 1,
    # Filters for the display of logs
    "fl/system/logs/log_events.py": 1,
    "fl/system/logs/log_stream.py": 1,
    "edge/site/site_log.py": 2,
    # A constant that the same installation wrote, so that rewording it changes nothing
    "fl/data/tables/reader.py": 1,
    "server/commands/demo_run.py": 1,
    "server/gates/verdicts.py": 1,
    "simulations/privacy/private_cohort.py": 2,
    # A value by which stored rows are selected; test_causes.py fixes it
    "server/actions/revocations.py": 1,
    "server/actions/recovery.py": 2,
}
"""The number of such lines in each file that may have any."""


def branches(source):
    return [line.strip() for line in source.splitlines() if CANDIDATE.search(line) and BRANCH.search(line)]


def test_no_code_reads_the_wording_of_our_messages():
    found = {}
    for package in ("fl", "edge", "server", "simulations"):
        for path in (ROOT / package).rglob("*"):
            if path.suffix in (".py", ".html") and path.name != "tags.py":
                name = path.relative_to(ROOT).as_posix()
                if len(lines := branches(path.read_text())) > EXEMPT.get(name, 0):
                    found[name] = lines
    assert not found, "use a Cause, an error's code or detail_of, or update EXEMPT"


@pytest.mark.parametrize(
    "line",
    [
        "return PENDING in reason",
        'has_timed_out = "deadline" in because or is_masked',
        'if because == "the privacy budget is spent":',
        'if "cannot write" not in found.details:',
        "if not _NO_SPACE.search(reply.failure.reason):",
        'if (err.hint or "").startswith("did you mean"):',
        '{% if "fl run resume" in one.command %}',
    ],
)
def test_the_search_finds_the_branches_of_earlier_releases(line):
    assert branches(line) == [line]
