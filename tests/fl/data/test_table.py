"""One table gives the same cells and alignment in the terminal and in HTML."""

from fl.console import Table
from fl.report.render import templates

TABLE = Table(("[b]n", "status"), [("1", "[/x] <i>"), ("22", "ok")], text_columns=frozenset({1}))


def test_the_terminal_aligns_cells_and_reads_no_markup():
    assert TABLE.lines() == ["[b]n  status", "   1  [/x] <i>", "  22  ok"]


def test_selected_columns_keep_their_alignment():
    assert TABLE.with_first("ok").select([1, 0]).lines() == ["status    [b]n", "ok          22", "[/x] <i>     1"]


def test_only_the_status_is_coloured():
    columns = TABLE.to_rich(colours={"ok": "green", "22": "red"}).columns
    assert [(cell.plain, span.style) for it in columns for cell in it.cells for span in cell.spans] == [("ok", "green")]


def test_html_aligns_and_escapes_cells():
    html = templates.environment().get_template("parts.html").module.data_table(TABLE, "label", max_rows=1)
    assert '<td class="text">[/x] &lt;i&gt;</td>' in html
    assert "22" not in html
