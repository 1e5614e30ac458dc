"""Converts a policy to a later version, for ``fl site policy upgrade``.

The text is edited, not regenerated, so that comments stay. The result is parsed and compared with the original: it
may differ only in the keys that the upgrade adds.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterator
from pathlib import Path

from fl.config.toml import parse_toml
from fl.errors import ConfigError
from fl.policy.loader import VERSION, Policy
from fl.policy.signatures import signature_path
from fl.policy.templates import END_LINE, START_LINE
from fl.system.files import write_atomic

_VERSION = re.compile(r"""^([ \t]*["']?version["']?[ \t]*=[ \t]*)[12]\b""", re.MULTILINE)
_APPS_HEADER = re.compile(r"""^[ \t]*\[[ \t]*["']?apps["']?[ \t]*\].*\n""", re.MULTILINE)
_APPS_INLINE = re.compile(r"""^[ \t]*["']?apps["']?[ \t]*=[ \t]*\{""", re.MULTILINE)
_BUILTIN = "builtin = false  # built-in tasks run only if their app is in allow; true allows them under any digest\n"


def upgraded(text: str, path: Path, *, version: int = VERSION) -> str:
    """Return the text of a valid policy, converted to a later version; ``path`` is for messages.

    In version 2, built-in tasks need no entry in ``apps.allow``. A policy with that list therefore gets
    ``apps.builtin = false``, so that it allows exactly the same apps as before.

    Raises:
        ConfigError: If the file's layout prevents the edit.
    """
    tables = parse_toml(text, str(path))
    expected = tables | {"version": version}
    text = text.rstrip("\n") + "\n"
    text = _VERSION.sub(rf"\g<1>{version}", text) if "version" in tables else f"version = {version}\n\n{text}"
    candidates: Iterator[str] = iter([text])
    if limits_builtin := tables.get("version", 1) == 1 and "allow" in tables.get("apps", {}):
        expected["apps"] = tables["apps"] | {"builtin": False}
        candidates = _with_builtin_off(text)
    for candidate in candidates:
        try:
            if parse_toml(candidate, str(path)) == expected:
                return candidate if candidate.startswith(START_LINE) else f"{START_LINE}\n{candidate}\n{END_LINE}\n"
        except ConfigError:
            continue
    raise ConfigError(
        f"cannot edit {path} without changing its meaning",
        hint=f"write version = {version} above the first table"
        + ", and builtin = false next to apps.allow" * limits_builtin,
    )


def _with_builtin_off(text: str) -> Iterator[str]:
    """Yield the text with ``apps.builtin = false``, for each way in which TOML can spell the ``apps`` table."""
    for found in _APPS_HEADER.finditer(text):
        yield text[: found.end()] + _BUILTIN + text[found.end() :]
    for found in _APPS_INLINE.finditer(text):
        yield f"{text[: found.end()]} builtin = false,{text[found.end() :]}"
    yield f"apps.{_BUILTIN}{text}"


def changes(policy: Policy, *, has_data: bool) -> list[str]:
    """Return what becomes stricter, one line each.

    Args:
        policy: The upgraded policy.
        has_data: Whether the site has a ``data_dir`` or declares datasets.
    """
    data, privacy = policy.data, policy.privacy
    before, after = policy.analyses.in_force(1, data, policy.secagg), policy.analysis_limits
    effects = [
        (
            policy.apps.allow is None and policy.protection_key,
            f"custom code is refused unless it is in apps.allow, because it could bypass {policy.protection_key}",
        ),
        (
            privacy.has_budget and not policy.requires_noise,
            "work without differential privacy is refused; privacy.allow_unprotected = true allows it",
        ),
        (data.min_rows > 1, f"data.min_rows = {data.min_rows} also applies to training and evaluation"),
        (data.min_people, f"data.min_people = {data.min_people} also applies to training and evaluation"),
        (
            (data.min_people or privacy.protects == "patient") and not privacy.group,
            "people are identified by id_column in [data] or in the dataset, and no longer by the run file",
        ),
        (data.secagg_only, "data.secagg_only also applies to class counts and score histograms"),
        (data.questions_per_day is not None, "data checks count towards data.queries_per_day"),
        (True, f"counts below {data.min_cell} are suppressed; data.min_cell sets the threshold"),
        (
            policy.analyses.allow is None and before.allowed,
            f"analyses ({', '.join(before.allowed)}) are refused unless analyses.allow lists them",
        ),
        (
            after.allowed and after.terms_per_row != before.terms_per_row,
            f"a fit may have {after.terms_per_row} terms per row; analyses.max_terms_per_row sets the limit",
        ),
        (
            after.allowed and after.sums != before.sums,
            "the sums of a fit are limited; analyses.max_sums sets the limit",
        ),
        (has_data, "tasks read only the site's datasets or data_dir, and base models only from data.model_dirs"),
        (not has_data, "tasks read no files until you declare a dataset: fl site dataset add NAME PATH"),
        (True, "in a private run, a task that builds its own examples must declare whom each belongs to"),
    ]
    return [text for applies, text in effects if applies]


def _added_by_version_3(policy: Policy) -> list[str]:
    """Return what version 3 adds to version 2, one line each."""
    otherwise = "waits for your approval" if policy.approvals.enabled else "is refused, unless you enable approvals"
    return [
        f"selecting or recoding rows in a way that you have not declared {otherwise}",
        "a new approval also binds the run's selections, mappings and output control",
        f"the centre applies at least data.min_cell = {policy.data.min_cell} to the results",
        "the site refuses all work if its policy file is missing",
    ]


def back_up(path: Path, *, version: int = 1) -> Path:
    """Copy a policy file and its signature to an unused name, and return that name.

    Raises:
        StorageError: If the copy cannot be written.
    """
    names = (
        path.with_name(f"{path.name}.v{version}{f'-{number}' if number > 1 else ''}") for number in itertools.count(1)
    )
    backup = next(name for name in names if not name.exists())
    write_atomic(backup, path.read_bytes(), mode=0o600)
    if signature_path(path).exists():
        write_atomic(signature_path(backup), signature_path(path).read_bytes())
    return backup
