"""The prerequisites of the Helm tutorial: four empty clusters, a registry, and a terminal for each person."""

import contextlib
import dataclasses
import os
import subprocess
from pathlib import Path

from helm import tools
from tests.e2e.cluster_sites.terminal import Terminal
from tests.support.cluster import closed_network, k3s_addons, network_policies, registry
from tests.support.cluster.kube import CACHE, ROOT
from tests.support.cluster.releases import GATEWAY_PORT, CentreRelease, SiteRelease

CENTRE_INDEX = 2
SITE_INDEXES = {"cleveland": 3, "hungarian": 4, "va": 5}


@dataclasses.dataclass(frozen=True)
class Machines:
    centre: CentreRelease
    sites: dict[str, SiteRelease]
    operator: Terminal
    owners: dict[str, Terminal]
    substitutions: dict[str, str]

    @contextlib.contextmanager
    def site_policies_enforced(self):
        """The sites' clusters enforce NetworkPolicies only in such a block, and the centre's always."""
        with contextlib.ExitStack() as stack:
            for site in self.sites.values():
                stack.enter_context(network_policies.enforced(site.kube))
            yield

    def describe(self):
        return "\n".join(release.describe() for release in (self.centre, *self.sites.values()))


def tables_of(site):
    """Return the directory that is ``/srv/tables/heart`` on a site's node."""
    return site.kube.state / "srv/tables/heart"


@contextlib.contextmanager
def provide(directory):
    """Yield the machines, without any of our images or releases."""
    with contextlib.ExitStack() as stack:
        centre = CentreRelease(stack.enter_context(closed_network.cluster(CENTRE_INDEX)), directory)
        sites = {}
        owners = {}
        for site_id, index in SITE_INDEXES.items():
            kube = stack.enter_context(closed_network.cluster(index))
            sites[site_id] = SiteRelease(site_id, kube, directory)
            owners[site_id] = _owner_terminal(kube, directory / site_id)
            stack.callback(owners[site_id].close)

        images = stack.enter_context(registry.serve(centre.kube.outer_address))
        for release in (centre, *sites.values()):
            images.trust(release.kube.state)
            k3s_addons.provide_volume(release.kube)
        k3s_addons.provide_volume(centre.kube)  # for the backups
        stack.enter_context(k3s_addons.load_balancers(centre.kube))
        stack.enter_context(network_policies.enforced(centre.kube))
        closed_network.forward_only(centre.kube.node_address, GATEWAY_PORT, registry=images.address)

        env = {**os.environ, **images.env, **_cluster_env(centre.kube, os.environ["PATH"])}
        env["FEDFLEET_BASE_IMAGE"] = "own"
        env["FEDFLEET_CACHE"] = str(CACHE)
        env.setdefault("XDG_CONFIG_HOME", str(Path.home() / ".config"))  # pip's settings
        env["FEDFLEET_LOGIN_FILE"] = str(directory / "operator/.config/fedfleet/login.json")
        operator = Terminal(directory / "operator", env, directory=ROOT)
        stack.callback(operator.close)
        substitutions = {
            "fl.example.org": centre.kube.node_address,
            "registry.example.org": images.address,
            "198.51.100.0/24": f"{centre.kube.outer_address}/32",
        }
        yield Machines(centre, sites, operator, owners, substitutions)


def _owner_terminal(kube, home):
    """Return a root shell on the node, which has its own ``/srv`` and no ``fl``."""
    enter = ["nsenter", "--target", (kube.state / "init").read_text().strip(), "--mount", "--net", "--pid"]
    (kube.state / "srv").mkdir()
    subprocess.run([*enter, "mount", "--bind", kube.state / "srv", "/srv"], check=True)
    return Terminal(home, _cluster_env(kube, "/usr/local/bin:/usr/bin:/bin"), enter=enter)


def _cluster_env(kube, path):
    programs = [str(tools.program(name).parent) for name in ("helm", "kubectl")]
    return {"KUBECONFIG": str(kube.kubeconfig), "PATH": os.pathsep.join([*programs, path]), "NO_COLOR": "1"}
