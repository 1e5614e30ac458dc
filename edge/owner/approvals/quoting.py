"""Marks text from the centre."""

import re
import unicodedata

from edge.owner.approvals.study_code import visible

MAX_QUOTED_CHARS = 300
_RESEMBLES_MARK = re.compile("ANGLE (QUOTATION|BRACKET)|(MUCH|NESTED) (LESS|GREATER)-THAN|ARROWHEAD")


def quote(value: object, max_chars: int = MAX_QUOTED_CHARS) -> str:
    """Mark untrusted text, which can neither end the quotation nor pad its way to the start of a line."""
    text = re.sub(r"[ \t]+", " ", str(value))
    text = re.sub("[«»]", '"', text)  # ordinary punctuation in many languages, so not shown as an escape
    letters = [
        ascii(letter)[1:-1] if _RESEMBLES_MARK.search(unicodedata.name(letter, "")) else letter
        for letter in visible(text[:max_chars])
    ]
    note = " (shortened)" if len(text) > max_chars else ""
    return f"«{''.join(letters)}»{note}"
