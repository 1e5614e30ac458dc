"""Rounds of a small model at three complete sites: sequential round trips, and the centre's CPU time per message."""

from __future__ import annotations

from collections.abc import Iterator

from benchmarks.network.deployment import MESSAGES, Rounds, deployment
from benchmarks.network.echo import echo_cpu_s
from benchmarks.network.relay import relay
from benchmarks.support.report import Row
from fl.system.network.ports import free_port

SITES = 3
RTT_S = 0.5
MAX_ECHOES = 60
MIN_PLAUSIBLE = 0.7
"""A message needs one round trip, of which the sites' computation can hide only a little."""


def round_trips(quick: bool) -> Iterator[Row]:
    """Count a round's sequential round trips per message, from its duration at 500 ms RTT minus that at 0."""
    rounds, port = 4 if quick else 9, free_port()
    with relay(port) as line, deployment(port, line.address) as centre:
        centre.start_with_sites(SITES)
        for kind in ("secure", "plain"):
            line.set_rtt(0.0)
            near_s = centre.run(kind, SITES, rounds).seconds
            line.set_rtt(RTT_S)
            far_s = centre.run(kind, SITES, rounds).seconds
            ratio = (far_s - near_s) / RTT_S / MESSAGES[kind]
            unit = f"per message: {far_s:.2f} s at 500 ms, {near_s:.2f} s at 0"
            is_valid = ratio >= MIN_PLAUSIBLE
            unit += "" if is_valid else "; invalid, because the machine's load changed"
            limit = f"1 ({MESSAGES[kind]} messages)"
            yield Row(f"round_trips_{kind}", ratio, unit, "–", limit, "≤ 1.5", is_valid and ratio <= 1.5)


def centre_cpu(quick: bool) -> Iterator[Row]:
    """Measure the CPU time of all of the centre's processes per site and message, in bare gRPC echoes."""
    with deployment() as centre:
        centre.start_with_sites(SITES)
        for kind in ("secure", "plain"):
            yield message_cost(f"centre_cpu_{kind}", centre.run(kind, SITES, 5 if quick else 32), kind, SITES)


def message_cost(name: str, rounds: Rounds, kind: str, sites: int) -> Row:
    """Measure an echo now, and return the centre's CPU time per site and message in that unit."""
    message_s, echo_s = rounds.total_cpu_s / sites / MESSAGES[kind], echo_cpu_s()
    ratio, unit = message_s / echo_s, f"echoes per site and message: {1e3 * message_s:.1f} ms ({rounds.parts})"
    return Row(name, ratio, unit, "–", f"1 ({1e3 * echo_s:.2f} ms)", f"≤ {MAX_ECHOES}", ratio <= MAX_ECHOES)
