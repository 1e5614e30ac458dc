"""Charts drawn with matplotlib, judged by their pixels."""

from __future__ import annotations

import io
import math
import re
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

import fl.report
from fl.protocol.time_parts import LABELS
from fl.report import formatting
from fl.report.render import charts, drawing, plot
from fl.report.render.charts import Band, Series

pytest.importorskip("matplotlib")

COLOURS = {"red": "#ff0000", "blue": "#0000ff"}
RED, BLUE, WHITE = (255, 0, 0), (0, 0, 255), (255, 255, 255)


def pixels(chart: charts.Chart) -> np.ndarray:
    """Return the area between the axes, with the bottom row first."""

    def fill(figure) -> None:
        drawing.draw_chart(figure.add_axes((0, 0, 1, 1)), chart, COLOURS)

    with Image.open(io.BytesIO(drawing.render(fill, "png", title="test"))) as image:
        return np.asarray(image.convert("RGB"))[::-1]


def share(area: np.ndarray, colour: tuple[int, int, int]) -> float:
    return float((area == colour).all(axis=-1).mean())


def test_stacked_bars_have_the_heights_of_their_values() -> None:
    series = [Series("red", "a", [1.0]), Series("blue", "b", [3.0])]
    area = pixels(charts.bars("sum", [1], series, formatting.count))
    column = area[:, area.shape[1] // 2]
    quarter = len(column) // 4
    assert share(column[:quarter], RED) > 0.95
    assert share(column[quarter:], BLUE) > 0.95


def test_a_line_has_a_gap_at_a_value_that_is_not_finite_and_its_band_is_shaded() -> None:
    values = [0.0, 1.0, math.nan, 3.0, 4.0]
    band = Band([0.0, 0.0, None, None, None], [4.0, 4.0, None, None, None])
    area = pixels(charts.lines("loss", range(1, 6), [Series("red", "a", values, [band])], str))
    height, width, _ = area.shape
    assert [share(area[:, width * eighth // 8], RED) > 0 for eighth in (1, 3, 5, 7)] == [True, False, False, True]
    assert [tuple(area[height * 5 // 8, width * eighth // 8]) == WHITE for eighth in (1, 7)] == [False, True]


def test_a_line_without_a_finite_value_is_drawn_as_nothing() -> None:
    assert share(pixels(charts.lines("loss", [1, 2], [Series("red", "a", [math.nan] * 2)], str)), RED) == 0


def test_a_report_has_a_colour_for_every_source_and_part_of_a_round_and_agrees_with_the_page() -> None:
    assert {*formatting.PLACES, *LABELS} <= plot.COLOURS.keys()
    light_theme = Path(fl.report.__file__).with_name("page.css").read_text().partition("@media")[0]
    of_page = dict(re.findall(r"--(\w+): (#\w+)", light_theme))
    shared = of_page.keys() & plot.COLOURS.keys()
    assert {key: plot.COLOURS[key] for key in shared} == {key: of_page[key] for key in shared} != {}
