"""Translates the policy files of earlier releases on reading. A file is never rewritten, because it may be signed.

Up to 0.5.0, a missing key meant permission, and ``version`` chose the rules. Now every file is read under one set of
rules, in which a missing key is the closed side. ``translated`` adds the restrictions that an earlier format implied,
so that no file allows more than it did. ``allowed_by_silence`` finds the keys that would open it as far as it was.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from fl.config.task_specs import ANALYSIS_KINDS
from fl.errors import ConfigError

FORMAT = 3
"""The ``version`` that fedfleet writes. A file without one has format 1."""

EARLIER_MARKERS = (".had-policy-v2",)

Tables = Mapping[str, Any]
_Key = tuple[str, str, Any]
"""A table, a key and its value."""

_NOT_IN_FORMAT_1 = {
    "apps": ("builtin", "trusted_keys"),
    "approvals": ("enabled", "every_study", "hold_small_changes"),
    "data": ("min_cell", "columns", "id_column", "model_dirs"),
    "privacy": ("allow_unprotected",),
}

_FIRST_POLICY = """\
# What this site's owner allows. Everything that is not named here is allowed. Every key: docs/reference/site.md
# Check it with: fl site policy check

[apps]
# allow = ["<SHA-256 of an app>"]                # unset: any app; a refusal names the digest

[hours]
# time_zone = "Europe/Berlin"
# work = ["Mon-Fri 18:00-07:00", "Sat,Sun 00:00-24:00"]
# transfer = ["daily 22:00-06:00"]

[limits]
# upload_mbit_per_s = 10
# download_mbit_per_s = 50
# mib_per_day = 4096
# gpu_minutes_per_day = 240

[data]
# min_rows = 50                                  # questions about fewer are not answered
# secagg_only = true                             # nor any in clear

[vote]
# accuracy = { at_least = 0.85 }                 # what a model must reach here for this site's yes

[privacy]
# epsilon = 8.0                                  # what all runs together may tell about one record

[secagg]
# required = true                                # nothing leaves in clear
# min_sites = 5                                  # smallest cohort of a sum
"""
"""The file that a site without a policy wrote for itself. It has no last line that would show that it is complete."""


def format_of(tables: Tables) -> int:
    """Return the format of a parsed policy file.

    Raises:
        ConfigError: If this release does not know it, and might therefore enforce less than the owner expects.
    """
    version = tables.get("version", 1)
    if type(version) is not int or not 1 <= version <= FORMAT:
        raise ConfigError(
            f"the policy's version is {version!r:.40}, must be 1, 2 or 3",
            hint="correct it, or upgrade fedfleet at the site and in its task pods",
            code="invalid_value",
            key="version",
        )
    return version


def translated(tables: Tables) -> dict[str, Any]:
    """Return the tables of a file in today's format, without ``version``.

    Raises:
        ConfigError: If the format is unknown, or does not have one of the file's keys.
    """
    version = format_of(tables)
    implied: list[_Key] = []
    if version == 1:
        _check_format_1(tables)
        if isinstance(_value(tables, "apps", "allow"), list):
            implied.append(("apps", "builtin", False))  # the list also limited the built-in tasks
    if version < 3:
        implied.append(("data", "expressions", "approved"))  # a dataset's ``allow`` table had no effect
    return _with_defaults(tables, implied)


def allowed_by_silence(tables: Tables, *, restricts_columns: bool = False) -> dict[str, Any]:
    """Return the keys, by table, with which a valid file would allow what it did in 0.5.0; empty if it still does.

    For an earlier format they include ``version``, and the restrictions that this format implied. Nothing opens what
    only format 1 could express: a limit on queries that does not hold for training, for example.

    Args:
        tables: The parsed file.
        restricts_columns: Whether a dataset of the site has ``columns`` or an ``id_column``, which closed filters.
    """
    defaults = _former_defaults(tables, restricts_columns=restricts_columns)
    keys = [(table, key, value) for table, key, value in defaults if _value(tables, table, key) is None]
    if not keys:
        return {}
    lines: dict[str, Any] = {}
    if format_of(tables) < FORMAT:
        lines["version"] = FORMAT
        implied = [("apps", "builtin"), ("data", "expressions")]
        today = translated(tables)
        carried_over = [
            (table, key, _value(today, table, key)) for table, key in implied if _value(tables, table, key) is None
        ]
        keys = [entry for entry in carried_over if entry[2] is not None] + keys
    for table, key, value in keys:
        lines.setdefault(table, {})[key] = value
    return lines


def as_in_0_5(tables: Tables, *, restricts_columns: bool = False) -> dict[str, Any]:
    """Return a file of today's format that means what this valid one did in 0.5.0, as for a logged policy."""
    defaults = _former_defaults(tables, restricts_columns=restricts_columns)
    narrower = [("approvals", "enabled", False), ("secagg", "profiles", ["standard", "packed16"])]
    written = _with_defaults(tables, [*defaults, *narrower])
    today = translated(tables)
    implied = [(table, key, value) for table in ("apps", "data") for key, value in today.get(table, {}).items()]
    return {"version": FORMAT, **_with_defaults(written, implied)}


def of_permit(fields: Tables) -> Tables:
    """Return the policy that a stored permit's task has applied. Release 0.5.0 also stored the keys that it ignored."""
    if "selections" in fields["data"]:
        return fields
    tables = dict(fields)
    if format_of(tables) == 1:
        for table, ignored in _NOT_IN_FORMAT_1.items():
            tables[table] = {key: value for key, value in tables[table].items() if key not in ignored}
    return as_in_0_5(tables)


def is_truncated(text: str) -> bool:
    """Return whether a stripped text is the beginning of the file that a site without a policy wrote for itself."""
    return _FIRST_POLICY.startswith(text) and text != _FIRST_POLICY.strip()


def is_placeholder(text: str) -> bool:
    """Return whether a text is an unedited file that a site without a policy, or ``fl up``, wrote."""
    lines = [line.strip() for line in text.splitlines()]
    has_keys = any(line and not line.startswith(("#", "[")) for line in lines)
    return text.startswith(("# What this site's owner allows.", "# This site's policy.")) and not has_keys


def _former_defaults(tables: Tables, *, restricts_columns: bool) -> Iterator[_Key]:
    """Yield what each key meant in this file if it was missing, where that was more open than today's default."""
    version = format_of(tables)
    has_budget = any(_value(tables, "privacy", key) for key in ("epsilon", "epsilon_per_run"))
    requires_noise = _value(tables, "privacy", "required") or _value(tables, "secagg", "privacy_required")
    is_protected = has_budget or requires_noise or _value(tables, "secagg", "required")
    if version == 1 or not is_protected:
        yield "apps", "allow", "any"
    yield "approvals", "hold_small_changes", False
    yield "data", "min_rows", 1
    if not _value(tables, "secagg", "required"):
        yield "secagg", "unmasked", "allow"
    if version < 3:
        yield "data", "selections", "any"
    if version == 1:
        if has_budget and not requires_noise:
            yield "privacy", "allow_unprotected", True
        yield from _former_defaults_of_format_1(
            tables, is_protected=bool(is_protected), restricts_columns=restricts_columns
        )


def _former_defaults_of_format_1(tables: Tables, *, is_protected: bool, restricts_columns: bool) -> Iterator[_Key]:
    """In format 1, any limit on results also closed some other things."""
    has_minimum = (_value(tables, "data", "min_rows") or 1) > 1 or _value(tables, "data", "min_people")
    has_limits = has_minimum or _value(tables, "data", "secagg_only")
    counts_queries = any(_value(tables, "data", key) is not None for key in ("queries_per_day", "questions_per_day"))
    requires_masks = _value(tables, "secagg", "required")
    yield "data", "min_cell", 1
    yield "data", "groups", "any"
    yield "data", "paths", "any"
    yield "data", "row_numbers", True
    yield "analyses", "max_terms_per_row", "unlimited"
    if not counts_queries:
        yield "analyses", "max_sums", "unlimited"
    if not (has_limits or requires_masks):
        yield "data", "holdouts", "any"
    if not (has_limits or counts_queries or requires_masks):
        yield "analyses", "allow", [kind for kind, spec in ANALYSIS_KINDS.items() if not spec.needs_opt_in]
    if not (has_limits or counts_queries or is_protected):
        yield "data", "intervals", True
        if (_value(tables, "analyses", "min_cell") or 1) == 1 and not restricts_columns:
            yield "data", "expressions", "any"


def _check_format_1(tables: Tables) -> None:
    """Such a file refused all work, so it must not begin to allow some."""
    for table, keys in _NOT_IN_FORMAT_1.items():
        for key in keys:
            if _value(tables, table, key) is not None:
                raise ConfigError(
                    f"{table}.{key} needs version = {FORMAT}",
                    hint=f"write version = {FORMAT} above the first table",
                    code="needs_version",
                    key=f"{table}.{key}",
                )


def _value(tables: Tables, table: str, key: str) -> Any:
    found = tables.get(table)
    return found.get(key) if isinstance(found, Mapping) else None


def _with_defaults(tables: Tables, defaults: list[_Key]) -> dict[str, Any]:
    """Return the tables without ``version``, and with the keys that they lack. The loader reports an invalid table."""
    result = {name: table for name, table in tables.items() if name != "version"}
    for table, key, value in defaults:
        if isinstance(written := result.get(table, {}), Mapping):
            result[table] = {key: value, **written}
    return result
