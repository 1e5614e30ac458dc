"""Finds the values of a two-valued column that its value map probably leaves with the wrong meaning.

A value that the map does not name keeps its usual meaning, so ``yes = [2]`` also reads 1 as yes. That reading never
changes, because stored models were trained with it. A site reports it instead, and the centre ends
a new run (``fl.workflows.value_checks``).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from fl.config.task_specs import analysis_spec
from fl.data import data_warnings
from fl.data.column_mapping import as_values, mapped_values
from fl.data.formula import expanded
from fl.data.tables import words
from fl.data.tables.rules import ColumnRules

UNDECIDED = "task.value_map does not say what "
"""The start of ``question``, by which the centre recognises it among a site's warnings."""

_OPPOSITES = {"false": "true", "no": "yes", "n": "y", "f": "t", "nein": "ja", "falsch": "wahr", "non": "oui"}
_OPPOSITES |= {"faux": "vrai", "off": "on", "unchecked": "checked"}


def question(column: str, rules: ColumnRules) -> str:
    """Ask what 1 means, if the map names other numbers as yes; likewise for Y and N. It does not depend on the data."""
    for source in _sources(rules, meaning=True):
        usual = "1" if _is_number(source) else _OPPOSITES.get(words.normalise(source))
        if usual is None or _is_named(rules, usual, is_number=True):
            continue
        if usual == "1" or not _sources(rules, meaning=False):  # F beside M is a sex, not "false"
            no, yes = ("0", "1") if list(map(words.as_text, rules.listed)) == ["0", "1"] else ("no", "yes")
            return (
                f"{UNDECIDED}{usual} means in column {column}, so it counts as yes, like the values that the map "
                f"names; list {usual} under {no}, or under {yes} if that is intended"
            )
    return ""


def question_of_task(task: Mapping[str, Any]) -> str:
    """Return the first ``question`` about the ``[task]`` table of a built-in task."""
    task = expanded(task)
    yes_no, missing = (*task.get("yes_no", ()), task.get("event")), task.get("missing_values")
    logistic_target = task.get("target") if analysis_spec(task["name"]).is_logistic else None
    for column in task.get("value_map") or ():
        listed = task.get("classes", ()) if column == task.get("target") else task.get("categories", {}).get(column, ())
        is_logistic = column == logistic_target and list(listed) in ([], [0, 1])
        if column in yes_no or is_logistic or are_truths(listed):
            recodings = _recodings(column, task["value_map"], missing)
            rules = ColumnRules(recodings=recodings, listed=listed or (0, 1) * is_logistic, is_yes_no=column in yes_no)
            if asked := question(column, rules):
                return asked
    return ""


def are_truths(listed: Sequence[words.Value]) -> bool:
    """Whether listed values are true and false, which all spellings of yes and no match."""
    return {words.normalise(str(value)) for value in listed} == {"true", "false"}


def check_unnamed(path: Path, column: str, rules: ColumnRules, texts: Sequence[str], *, is_number: bool) -> bool:
    """Warn of values that keep their usual meaning although the map has another coding; return whether it warned."""
    sources = {meaning: _sources(rules, meaning=meaning) for meaning in (True, False)}
    unnamed = [text for text in texts if not _is_named(rules, text, is_number=is_number)]
    for meaning, named in sources.items():
        is_inverted = any(words.parse_boolean(source) is (not meaning) for source in named)
        has_codes = any(_is_number(source) and words.parse_boolean(source) is not meaning for source in named)
        for text in unnamed:
            is_foreign = is_inverted or (_is_number(text) and (has_codes or all(sources.values())))
            if words.parse_boolean(text) is not meaning or not is_foreign:
                continue
            if meaning and (asked := question(column, rules) or _question_of_spelling(column, named, text)):
                data_warnings.warn(f"{path}: {asked}", public=asked)
            elif rules.warns:
                fix = "if the site has its own coding, map it in its site.toml; otherwise add the value to the map"
                data_warnings.warn(
                    f"{path}: column {column} holds {text!r}, which task.value_map does not name and which is read as "
                    f"{'yes' if meaning else 'no'}; {fix}",
                    public=f"column {column} has a value that task.value_map does not name; {fix}",
                )
            return True
    return False


def warn_of_merge(path: Path, column: str) -> None:
    """Warn that a map leaves a column with one value. The public form does not say which."""
    what = f"task.value_map gives all codes of column {column} the same meaning; check the site's coding"
    data_warnings.warn(f"{path}: {what}", public=what)


def describe(
    column: str, value_map: Mapping[str, Any] | None, missing: object, listed: Sequence[words.Value] = (0, 1)
) -> str:
    """Return the sentence that states which values of a column are the event, the second of ``listed``."""
    rules, event = ColumnRules(recodings=_recodings(column, value_map, missing)), str(words.as_text(listed[1]))
    find = words.value_matcher((False, True) if tuple(listed) == (0, 1) else listed)
    values = [str(words.as_text(source)) for source, new in rules.recodings if new and find(new) == 1]
    if not values and not _is_named(rules, event, is_number=True):
        return f"The event is {column} = {event}."
    also = "" if _is_named(rules, event, is_number=True) else f"; {event} would also count as the event"
    return f"The event is {column} = {' or '.join(values) or 'yes'}{also}."


def _question_of_spelling(column: str, yes: Sequence[str], text: str) -> str:
    """Ask about a flag that the map inverts, if the table spells it differently and so would not be inverted."""
    if not ({"0", "false"} & {*yes} and (_is_number(text) or words.normalise(text) in ("true", "checked"))):
        return ""
    return (
        f"{UNDECIDED}the site's spellings mean in column {column}, so they are not inverted; "
        "list them too, as in yes = [0, false], no = [1, true]"
    )


def _recodings(
    column: str, value_map: Mapping[str, Any] | None, missing: object
) -> list[tuple[words.Value, str | None]]:
    """Return a column's map and its own missing-value codes. A code for all columns never replaces yes or no."""
    codes = as_values(missing.get(column, ())) if isinstance(missing, Mapping) else []
    return [*((code, None) for code in codes), *mapped_values(value_map, column)]


def _sources(rules: ColumnRules, *, meaning: bool) -> list[str]:
    """Return the values that the map reads as yes, or as no. Merging further values into the class 1 is neither."""
    return [
        str(words.as_text(source))
        for source, new in rules.recodings
        if new is not None and words.parse_boolean(new) is meaning and (rules.is_yes_no or not _is_number(new))
    ]


def _is_named(rules: ColumnRules, text: str, *, is_number: bool) -> bool:
    return rules.matchers[is_number](text) is not None


def _is_number(text: str) -> bool:
    return words.number(words.normalise(text), any_zeros=True) is not None
