"""The tests of security and durability guarantees. They run first, are never retried, and CI fails without them."""

from fnmatch import fnmatchcase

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
    "tests/fl/policy/*",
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


def is_guarantee(node_id: str) -> bool:
    """Whether a pytest node ID, or a whole file, matches ``GUARANTEES``."""
    file = node_id.partition("::")[0]
    return any(fnmatchcase(node_id if "::" in pattern else file, pattern) for pattern in GUARANTEES)
