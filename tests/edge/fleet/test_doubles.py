"""The doubles refuse the command lines that they, or the real programs, do not parse."""

import pytest

from edge.fleet.distros import k3s, microk8s
from tests.support.fleet import doubles, made
from tests.support.fleet.sandbox import PARSERS, Sandbox

PROGRAMS = {f"usr/local/bin/{name}": "" for name in ("k3s", "microk8s", "helm", "ctr", "kubectl")}


@pytest.fixture(scope="module")
def host(tmp_path_factory):
    folder = tmp_path_factory.mktemp("doubles")
    made.link_parsers(folder)
    host = Sandbox(folder / "host", programs=PROGRAMS)
    assert host.run("snap install microk8s --classic")[0]
    return host


@pytest.mark.parametrize("program", doubles.GRAMMAR)
def test_every_command_refuses_an_unknown_flag(program):
    for command in doubles.GRAMMAR[program]:
        with pytest.raises(doubles.UsageError, match="unknown flag: --unknown"):
            doubles.parse(program, [*command.split(), "--unknown"])


@pytest.mark.parametrize(
    "line",
    [
        "k3s crictl images",
        "k3s ctr images ls -n k8s.io",
        "microk8s stop",
        "microk8s start now",
        "microk8s enable rbca",
        "microk8s status --format json",
        "snap hold microk8s",
        "snap list",
        "systemctl is-active --now k3s",
        "ctr images ls",
        "kubectl get nodse -o json",
        "helm history fl-site --wait",
    ],
)
def test_a_refusal_is_noticed_even_if_the_command_discards_errors(host, line):
    ok, lines = host.run(f"{line} 2>/dev/null || true")
    assert not ok
    assert lines[0].startswith(f"{line}: ")


@pytest.mark.parametrize(
    ("program", "line", "words"),
    [
        ("ctr", "microk8s ctr -n k8s.io images ls", "two forms of the same flag"),
        ("kubectl", "k3s kubectl delete pod a --timeout=120", "missing unit"),
        ("helm", "helm uninstall a --timeout 120", "missing unit"),
    ],
)
def test_the_real_program_parses_the_line_with_the_wrappers_arguments(host, program, line, words):
    if not (host.root.parent / PARSERS / program).exists():
        pytest.skip(f"needs {program}")
    (refusal,) = host.run(line)[1]
    assert words in refusal.partition(f"the real {program}: ")[2]


@pytest.mark.parametrize("distro", [k3s.SERVER, microk8s.MICROK8S], ids=lambda distro: distro.title)
def test_the_fleet_can_list_the_images_of_each_distribution(host, distro):
    assert host.run(f"{distro.ctr} images ls") == (True, ["REF TYPE DIGEST SIZE PLATFORMS LABELS"])
