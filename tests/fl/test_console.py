from __future__ import annotations

import json
import math
from pathlib import Path

import pytest

from fl import console


def test_a_table_never_cuts_a_path_short(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    path = "/srv/" + "x" * 300 + "/model.safetensors"
    monkeypatch.setattr(console, "out", console.Console(width=60, highlight=False))
    console.print_table(["", ""], [("model", path), ("took", "2 min")])
    lines = capsys.readouterr().out.splitlines()
    assert lines[0].split() == ["model", path]
    assert len(lines) == 2


def test_json_has_null_for_what_is_not_finite(capsys: pytest.CaptureFixture[str]) -> None:
    console.print_json({"figures": {"loss": math.nan, "rounds": 3}, "curve": [1.5, math.inf], "at": Path("run")})
    assert json.loads(capsys.readouterr().out, parse_constant=pytest.fail) == {
        "figures": {"loss": None, "rounds": 3}, "curve": [1.5, None], "at": "run",
    }  # fmt: skip


def test_what_looks_like_markup_is_printed_as_it_is(capsys: pytest.CaptureFixture[str]) -> None:
    console.print_table(["site"], [("[red]ward[/red] a:B:",)])
    assert "[red]ward[/red] a:B:" in capsys.readouterr().out


def test_sentences_in_a_table_break_between_words_in_a_terminal(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("FORCE_COLOR", "1")
    monkeypatch.setattr(console, "out", console.Console(width=30, highlight=False))
    sentence = "sites that see one digit each learn from one another"
    console.print_table(["", ""], [("one-label-each", sentence)], prose=True)
    lines = capsys.readouterr().out.splitlines()
    assert max(map(len, lines)) <= 30
    assert " ".join(" ".join(lines).split()) == f"one-label-each {sentence}"


def test_a_file_gets_no_spaces_at_the_end_of_a_line(capsys: pytest.CaptureFixture[str]) -> None:
    console.print_table(["site", "state"], [("berlin", "ready"), ("rome", "waits for approval")])
    assert capsys.readouterr().out == "site    state\nberlin  ready\nrome    waits for approval\n"


def test_progress_is_logged_without_a_terminal(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(console, "SILENCE_S", 0.05)
    monkeypatch.setattr(console, "err", console.Console(stderr=True, highlight=False))
    logged = ""
    with console.busy("starting"):
        while "\n" not in logged:
            logged += capsys.readouterr().err
    assert logged.startswith("starting (0.")


def test_the_progress_description_can_change(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(console, "SILENCE_S", 0.05)
    monkeypatch.setattr(console, "err", console.Console(stderr=True, highlight=False))
    logged = ""
    with console.busy("connecting") as update:
        update("3 of 7 hosts")
        while "3 of 7 hosts (0." not in logged:
            logged += capsys.readouterr().err
