"""Each documented code of a failed reply has its own series in ``/metrics``."""

import re

from server.store.totals import Totals
from tests.support import pages


def test_no_documented_code_is_counted_as_other():
    section = pages.read("docs/reference/journal.md").partition("## Codes of failed replies")[2]
    first_cells = re.findall(r"^\|(.*?)\|", section, re.MULTILINE)
    codes = re.findall(r"`(\w+)`", " ".join(first_cells))
    assert "disk_full" in codes
    totals = Totals()
    for code in codes:
        totals.add("reply_errors", code)
        assert totals.get("reply_errors", code) == 1, code
