"""Draws the faults of a soak from its seed."""

import dataclasses
import itertools
import random

CENTRE = "server"
SITES = ("site-1", "site-2", "site-3")
CENTRE_PROCESSES = ("gateway", "control plane", "superlink", "superlink executor", "fork server", "serverapp")
SITE_PROCESSES = ("link", "runner", "SuperNode", "task process")
BURST_SIZE = 10
BURST_S = 15.0
FAULTS_PER_LASTING = 5
PAUSE = ("pause", [CENTRE], "script")
"""The only fault that is a user's act. It comes first, so that a short soak has it too."""


@dataclasses.dataclass(frozen=True)
class Fault:
    action: str
    host: str
    target: str
    delay_s: float = 0.0
    """From the start of its burst."""
    duration_s: float | None = None
    """``None`` for a fault that lasts until its alert fires."""

    def __str__(self):
        text = f"+{self.delay_s:.1f} s {self.action} {self.target} at {self.host}"
        if self.duration_s is None:
            return f"{text} until its alert"
        return f"{text} for {self.duration_s:.1f} s" if self.duration_s else text


def draw(seed, count, store):
    """Return ``count`` faults in bursts. The faults of a burst overlap."""
    generator = random.Random(seed)
    bursts = []
    for burst in _lasting_bursts(generator, store):
        if sum(map(len, bursts)) + len(burst) <= count // FAULTS_PER_LASTING:
            bursts.append(burst)
    brief = list(itertools.islice(_brief_faults(generator, store), count - sum(map(len, bursts))))
    for start in range(0, len(brief), BURST_SIZE):
        bursts.append(sorted(brief[start : start + BURST_SIZE], key=lambda fault: fault.delay_s))
    generator.shuffle(bursts)
    return bursts


def describe(bursts):
    return "\n".join(f"burst {number}: {fault}" for number, burst in enumerate(bursts, 1) for fault in burst)


def _lasting_bursts(generator, store):
    """Return each kind of lasting fault once. To save time, one at a site accompanies a hang at the centre."""
    at_centre = [Fault("hang", CENTRE, process) for process in CENTRE_PROCESSES]
    kinds = [("cut", "connection"), ("fill", "disk"), ("freeze", "host")]
    kinds += [("hang", process) for process in SITE_PROCESSES]
    # Hung task processes can hang their runner and raise its alert too, so these two get different sites.
    sites = itertools.cycle(generator.sample(SITES, len(SITES)))
    at_sites = [Fault(action, next(sites), target) for action, target in kinds]
    generator.shuffle(at_sites)
    bursts = [[at_sites.pop()]]
    bursts += [list(pair) for pair in zip(at_centre, at_sites, strict=True)]
    # These hide the state of the sites from Prometheus.
    alone = [("fill", "disk"), ("freeze", "host"), ("stop", "gateway")]
    if store == "postgresql":
        alone.append(("stop", "database"))
    bursts += [[Fault(action, CENTRE, target)] for action, target in alone]
    generator.shuffle(bursts)
    return bursts


def _brief_faults(generator, store):
    """Yield all kinds in a random order, again and again, so that a long soak omits none."""
    kinds = [("fill", [CENTRE], "disk"), ("fill", SITES, "disk")] * 2
    kinds += [("cut", SITES, "connection"), ("reset", SITES, "connection")] * 2
    for action in ("kill", "freeze"):
        kinds += [(action, [CENTRE], target) for target in (*CENTRE_PROCESSES, "supervisor", "host")]
        kinds += [(action, SITES, target) for target in (*SITE_PROCESSES, "supervisor", "host")]
    if store == "postgresql":
        kinds += [("stop", [CENTRE], "database"), ("freeze", [CENTRE], "database")]
    while True:
        generator.shuffle(kinds)
        for action, hosts, target in [PAUSE, *kinds]:
            duration_s = 0.0 if action in ("kill", "reset") else generator.uniform(1, 8)
            yield Fault(action, generator.choice(hosts), target, generator.uniform(0, BURST_S), duration_s)
