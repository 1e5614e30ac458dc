"""Jinja filters that give the dashboard's sentences, labels and advice one style."""

from __future__ import annotations

import re

from markupsafe import Markup, escape

from server.views.advice import Advice

_NAMES = {"r2": "R²", "epsilon": "ε", "c_index": "C-index", "iou": "IoU"}
_ACRONYMS = ("auroc", "auprc", "auc", "ece", "f1", "mae", "mape", "mse", "rmse", "nll", "npv", "ppv", "cpu", "os")
_COMMAND = re.compile(r"\bfl [a-z][^,;]*")


def sentence(text: str) -> str:
    """Capitalise a status text, unless it starts with a key or a version. Not for text that may start with a name.

    Example:
        >>> sentence("offline since 14:12"), sentence("v3 is rolled out")
        ('Offline since 14:12', 'v3 is rolled out')
    """
    return text[0].upper() + text[1:] if re.match(r"(?!fl\b)[a-z]+([ ,;:]|$)", text) else text


def label(text: str) -> str:
    """Return a text that starts with the name of a metric or a fact as a label.

    Example:
        >>> label("balanced_accuracy"), label("auroc, training"), label("macro_f1"), label("training auroc")
        ('Balanced accuracy', 'AUROC, training', 'Macro F1', 'Training AUROC')
    """
    if not text[:1].islower():  # already a label, which may contain a user's names
        return text
    name = re.split(r"[^\w ]", text, maxsplit=1)[0]
    words = (word.upper() if word in _ACRONYMS else _NAMES.get(word, word) for word in re.split("[_ ]", name))
    return sentence((_NAMES.get(name) or " ".join(words)) + text[len(name) :])


def advice(text: str) -> Markup:
    """Format advice, with only its commands as code, so that each can be pasted.

    Example:
        >>> str(advice("at the site: fl site status"))
        'at the site: <code>fl site status</code>'
    """
    html, end = Markup(), 0
    for command in _COMMAND.finditer(text):
        html += escape(text[end : command.start()]) + Markup("<code>{}</code>").format(command[0])
        end = command.end()
    return html + escape(text[end:])


def remaining_advice(text: str, *, as_sentence: bool = False) -> Markup:
    """Format advice, unless a page or a button of the dashboard does the same."""
    if isinstance(text, Advice) and text.is_complete:
        return Markup()
    return advice(sentence(text) if as_sentence else text)
