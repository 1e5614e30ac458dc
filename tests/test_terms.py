"""Messages and pages use the glossary's one name for the centre, and for a malicious site."""

import ast
import re
from pathlib import Path

ROOT = Path(__file__).parents[1]
PACKAGES = ("fl", "server", "edge", "simulations")
SYNONYM = re.compile(
    r"\b(?:the|this|trusted|central|aggregation) server\b(?![._/-]\w| name \(SNI\)|'s learning rate)"
    r"|\b(?:hostile|byzantine|adversarial) (?:site|client)",
    re.IGNORECASE,
)
MODEL_SERVER = ROOT / "fl" / "serving"


def texts(path):
    """Return the strings of a module without its docstrings, or the lines of a template."""
    if path.suffix == ".html":
        return path.read_text().splitlines()
    nodes = list(ast.walk(ast.parse(path.read_text())))
    docstrings = {id(node.value) for node in nodes if isinstance(node, ast.Expr)}
    strings = [node for node in nodes if isinstance(node, ast.Constant) and isinstance(node.value, str)]
    return [node.value for node in strings if id(node) not in docstrings]


def test_no_message_uses_a_synonym():
    paths = [path for package in PACKAGES for kind in ("*.py", "*.html") for path in (ROOT / package).rglob(kind)]
    assert len(paths) > 500
    found = [
        f"{path.relative_to(ROOT)}: {match[0]}"
        for path in paths
        if not path.is_relative_to(MODEL_SERVER) and SYNONYM.search(path.read_text())
        for text in texts(path)
        if (match := SYNONYM.search(text))
    ]
    assert found == []
