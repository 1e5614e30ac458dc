"""Refuses or reports texts that are readable but misread: categories, dates, and words for yes and no.

No check changes a value, and each distinct text is checked once.
"""

from __future__ import annotations

import datetime
import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

import numpy as np

from fl.data import data_warnings
from fl.data.tables import days, words

UNLISTED_SHARE_THRESHOLD = 0.9
"""Share of a column's values outside its categories from which the site probably uses other codes."""

_MIN_ROWS = 10
"""A site with fewer rows may lack the listed categories by chance."""
_STAGE = re.compile(r"[ivx]+[abc]?")


def check_parsed_dates(path: Path, column: str, parsed: Mapping[str, days.Parsed], year_cutoff: int | None) -> None:
    """Warn of a time of day that was dropped, and refuse two-digit years that are read as future dates."""
    if text := next((text for text, date in parsed.items() if np.isnan(date.time_us)), None):
        fix = "write it as 2024-03-01 14:30:00"
        data_warnings.warn(
            f"{path}: column {column} holds {text!r}, whose time of day cannot be parsed and is dropped; {fix}",
            public=f"column {column} has times of day that cannot be parsed and are dropped; {fix}",
        )
    next_year = (datetime.date.today() - days.EPOCH).days + 366
    future = (text for text, date in parsed.items() if date.has_short_year and date.day > next_year)
    if year_cutoff is None and (text := next(future, None)):
        data_warnings.refuse(
            f"{path}: column {column} holds {text!r}, which is read as {days.as_text(parsed[text].day)}",
            public=f"column {column} has two-digit years that are read as future dates",
            hint="set task.year_cutoff to the earliest year that a two-digit year can mean, in the run file or the "
            "site's site.toml",
            key="task.year_cutoff",
        )


def check_categories(
    path: Path, column: str, categories: Sequence[words.Value], counts: Mapping[str, int], *, is_number: bool
) -> None:
    """Refuse or report a site that spells categories differently from the run file.

    Args:
        path: The file.
        column: The column's name in the run file.
        categories: The listed values.
        counts: The number of rows with each value, after recoding and without missing values.
        is_number: Whether the file stores the column as numbers.
    """
    find = words.value_matcher(categories, is_number=is_number)
    names = [str(words.as_text(category)) for category in categories]
    others, spellings = Counter[str](), dict[int, list[str]]()
    for text, count in counts.items():
        if (place := find(text)) is None:
            others[text] = count
        else:
            spellings.setdefault(place, []).append(text)
    listed = {name: sum(counts[text] for text in spellings.get(place, ())) for place, name in enumerate(names)}
    _check_unlisted(path, column, listed, others)
    for place, texts in spellings.items():
        number = words.number(names[place], any_zeros=True)
        if number is None or not isinstance(categories[place], str):
            if number is not None and abs(number) >= 10 and len({words.normalise(text) for text in texts}) > 1:
                fix = "if these are codes, list them in quotes in task.categories"
                data_warnings.warn(
                    f"{path}: column {column} holds {texts[0]!r} and {texts[1]!r}, which count as one number; {fix}",
                    public=f"column {column} has different spellings that count as one number; {fix}",
                )
        elif is_number and texts[0] != names[place]:
            fix = "export the column as text, or map the numbers with task.value_map"
            data_warnings.warn(
                f"{path}: column {column} is stored as numbers, which lose zeros: {texts[0]} counts as the code "
                f"{names[place]!r}; {fix}",
                public=f"column {column} is stored as numbers, which lose the zeros of its codes; {fix}",
            )


def check_yes_no(path: Path, column: str, texts: Iterable[str]) -> None:
    """Warn of ``none`` where the rest of the column does not confirm how it is read."""
    spellings = {text: words.normalise(text) for text in texts}
    nones = [text for text, word in spellings.items() if word in words.NONE]
    has_no = any(words.parse_boolean(text) is False for text in spellings.keys() - nones)
    for text in nones:
        is_missing = text == words.PYTHON_NONE
        if "false" not in spellings.values() if is_missing else has_no:
            fix = "name it in task.value_map if it means no, or in task.missing_values if it means unknown"
            data_warnings.warn(
                f"{path}: column {column} holds {text!r}, which is read as {'missing' if is_missing else 'no'}; {fix}",
                public=f"column {column} has a word that can mean no or unknown; {fix}",
            )


def _check_unlisted(path: Path, column: str, listed: Mapping[str, int], others: Counter[str]) -> None:
    """Check the values that count as "other". Both mappings have the number of rows with each value."""
    absent = [name for name, count in listed.items() if not count]
    common = [text for text, _ in others.most_common(20)]
    pairs = [(text, name) for name in absent for text in common if _resembles(text, name)]
    # Among many different values, one resembles a category by chance.
    certain = [pair for pair in pairs if _is_spelling(*pair)] if len(others) <= 2 * len(listed) else []
    total = others.total() + sum(listed.values())
    if others and others.total() >= UNLISTED_SHARE_THRESHOLD * total:
        examples = ", ".join(map(repr, common[:3]))
        finding = f'holds none of its categories in {others.total():,} of {total:,} rows, which count as "other"'
        finding += f" ({examples})"
        public = f'all or nearly all values of column {column} count as "other"'
        # A run file may single out one value, or the most frequent ones of a long list.
        is_selection = len(listed) == 1 or (not absent and others[common[0]] <= 3 * max(listed.values()))
        # It may also pick rare codes from a catalogue. A site that has one of them uses the same spelling.
        is_selection |= len(absent) < len(listed) and len(others) > 2 * len(listed)
        is_proven = bool(certain) or (total >= _MIN_ROWS and not is_selection)
    elif pairs:
        text, name = (certain or pairs)[0]
        finding = f'holds {text!r}, which counts as "other", but never {name!r}'
        public = f'column {column} has values that resemble a category but count as "other"'
        is_proven = bool(certain)
    else:
        return
    key = f"task.value_map.{column}"
    fix = f'map the site\'s values with {key}, in its site.toml or in the run file, or set it to {{}} to keep "other"'
    if is_proven:
        data_warnings.refuse(f"{path}: column {column} {finding}", public=public, hint=fix, key=key)
    else:
        data_warnings.warn(f"{path}: column {column} {finding}; {fix}", public=f"{public}; {fix}")


def _resembles(text: str, name: str) -> bool:
    """Whether both are the same number, or one starts with the other, unlike stages (II, III) and blood groups."""
    number = words.number(name, any_zeros=True)
    if number is not None:
        return words.number(text, any_zeros=True) == number
    short, long = sorted((words.normalise(text), words.normalise(name)), key=len)
    if not (long.isalpha() and long.startswith(short)) or _STAGE.fullmatch(long):
        return False
    return len(long) > 2 or words.parse_boolean(long) is not None


def _is_spelling(text: str, name: str) -> bool:
    """Whether two texts that resemble each other mean the same, unlike 250.1 and 250.10, or Niger and Nigeria."""
    if words.number(name, any_zeros=True) is not None:
        return text.isdecimal() and name.isdecimal()
    short, long = sorted((words.normalise(text), words.normalise(name)), key=len)
    if (truth := words.parse_boolean(long)) is not None:
        return words.parse_boolean(short) is truth
    return len(long) - len(short) > 2 and short not in ("no", "non")
