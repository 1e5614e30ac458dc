"""The page that walks through one round shows the real messages of a real round.

``python -m tests.fl.secagg.test_secagg_walkthrough`` regenerates it.
"""

from __future__ import annotations

from pathlib import Path

import numpy as np

from fl.secagg.encoding import dec
from fl.secagg.errors import MessageError
from fl.secagg.messages import STAGES
from fl.secagg.receipt import verify_receipt
from fl.secagg.roster import read_roster
from tests.support.secagg.federation import AUTHORITY, Federation

PAGE = Path(__file__).parents[3] / "docs" / "design" / "secagg-messages.md"

STAGE_TEXTS = {
    "advertise": (
        "R0: advertise keys",
        "The centre sends the proposed configuration and the roster. Each site verifies the roster's signature and "
        "version, and checks its own policy and ledger. It then generates two fresh X25519 keys and signs them for "
        "this configuration.",
    ),
    "share": (
        "R1: share keys",
        "The centre forwards all advertisements. Each site verifies every signature against the roster, and computes "
        "the thresholds from the number of sites. It splits two secrets (the seed of its self mask, and its mask key) "
        "into Shamir shares, encrypts one share of each for every other site, and commits to every share.",
    ),
    "mask": (
        "R2: send masked inputs",
        "Each site decrypts its shares, checks that the model is the announced one, trains, quantises its update and "
        "adds its masks. In this round `paris` drops out here. It has dealt shares, so the other sites have added "
        "masks that only its vector would cancel.",
    ),
    "agree": (
        "R3: agree on the survivors",
        "The centre lists the sites whose vectors arrived. Each survivor checks that there are enough of them, that "
        "all of them dealt shares, and that it is included. It signs this set, once.",
    ),
    "unmask": (
        "R4: reveal shares for unmasking",
        "The centre forwards the signatures. If enough of them match *its own* view, a site reveals one share per "
        "sharer: of the self mask's seed for each survivor, and of the mask key for `paris`. It never reveals both "
        "for one site. It then overwrites its keys, which ends the session.",
    ),
}


def short(data: bytes) -> str:
    """Format bytes as text if they are short and printable, else as their size and prefix."""
    try:
        text = data.decode("ascii")
    except UnicodeDecodeError:
        text = ""
    if text and text.isprintable() and len(text) < 40:
        return f'"{text}"'
    return f"{len(data)} bytes {data[:8].hex()}…" if len(data) > 8 else (data.hex() or "empty")


def shown(payload: bytes) -> str:
    """Format a message with one field per line, and list items indented."""
    lines = []
    for field in dec(payload):
        lines.append(short(field))
        try:
            inner = dec(field)
        except MessageError:
            inner = []
        if len(inner) > 1 and len(field) < 4000:
            lines += [f"  {short(item)}" for item in inner]
    return "\n".join(lines)


def render() -> str:
    federation = Federation(4, parameters=6, seed=3, names=["berlin", "london", "paris", "rome"])
    parts = [HEAD]
    for stage in STAGES:
        title, text = STAGE_TEXTS[stage]
        silent = {"paris"} if stage in ("mask", "agree", "unmask") else set()
        federation.play(stage, silent)
        name = "berlin"
        parts.append(f"## {title}\n\n{text}\n")
        parts.append(f"Centre to {name}:\n\n```text\n{shown(federation.requests[stage][name])}\n```\n")
        parts.append(f"{name} to the centre:\n\n```text\n{shown(federation.replies[stage][name])}\n```\n")
        if stage == "mask":
            update = ", ".join(f"{value:+.3f}" for value in federation.updates[name])
            vector = " ".join(f"{value:08x}" for value in federation.vectors[name])
            parts.append(
                f"The masked vector is sent separately. The update is `{update}`. The masked vector, six parameters "
                f"and three check values, is indistinguishable from noise:\n\n```text\n{vector}\n```\n"
            )
    result = federation.server.result()
    expected = federation.expected_mean(result.survivors)
    mean = ", ".join(f"{value:+.6f}" for value in result.mean_P)
    plain = ", ".join(f"{value:+.6f}" for value in expected)
    assert np.abs(result.mean_P - expected).max() < 1e-6
    parts.append(
        "## Unmasking the sum\n\nThe centre reconstructs three seeds and one mask key, removes the masks, and checks "
        f"that the trailer counts three sites. The decoded mean equals the one computed without masks:\n\n"
        f"```text\ndecoded  {mean}\nplain    {plain}\n```\n\n"
        f"The side vector gives the totals of the three sites: {result.side.num_examples} examples, loss "
        f"{result.side.metrics['loss']:.4f}.\n"
    )
    findings = verify_receipt(
        result.receipt, read_roster(federation.roster, authority=AUTHORITY.public), federation.roster
    )
    quoted = "\n>\n".join(f"> {line}" for line in findings.in_words())
    parts.append(f"## The round's receipt\n\n`fl run verify` prints:\n\n{quoted}\n")
    return "\n".join(parts)


HEAD = """# The messages of one secure aggregation round

This [round](../secagg/one-round.md) has four sites, a model of six parameters and one dropout.

Every byte below comes from a real round, which a test runs and compares with this page. Messages consist of
length-prefixed fields, shown one per line, with list items indented. See [the notation](../reference/notation.md).
"""


def test_the_page_shows_the_real_messages() -> None:
    assert PAGE.read_text() == render()


if __name__ == "__main__":
    PAGE.write_text(render())
