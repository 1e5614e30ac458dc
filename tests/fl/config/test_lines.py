"""Pasted one-line texts keep their typography, but cannot control a terminal."""

import pytest

from edge.owner.datasets import Dataset
from fl.data.grammar import parse
from fl.errors import ConfigError


@pytest.mark.parametrize("letter", "\u00a0\u202f\u2009\u3000\u00ad\u200c")
def test_typographic_characters_are_kept(tmp_path, letter):
    text = f"50{letter}mg"
    assert Dataset(name="heart", path=tmp_path, description=text).description == text
    assert parse(f"dose\u00a0== '{text}'", "task.filter").args[1].value == text


@pytest.mark.parametrize("letter", "\n\x1b\u2028\u202e")
def test_a_control_character_is_located(tmp_path, letter):
    with pytest.raises(ConfigError, match=rf"character 3 is the invisible U\+{ord(letter):04X}"):
        Dataset(name="heart", path=tmp_path, description=f"50{letter}mg")
