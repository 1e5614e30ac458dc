"""``fl init fleet`` without hosts: its input, and the files for given facts. ``test_init_ssh.py`` has real hosts."""

import re
from pathlib import Path

import pytest
import yaml

from edge.fleet.config import Fleet
from edge.fleet.config.site_config import SshConfig
from edge.fleet.desired_state import chart_values
from edge.fleet.init import command, detection, host_list, texts
from edge.fleet.init.host_list import Entry
from edge.fleet.init.openssh import Contact
from edge.fleet.rollout.waves import waves_of
from edge.fleet.trust import HostKey
from fl import cli
from fl.config.yaml import read_yaml
from fl.errors import ConfigError, StorageError
from tests.support.pages import ROOT

GATEWAY = {"addresses": ["fl.example.org:8443"]}
SETTINGS = texts.Settings(name="no", gateway=GATEWAY, centre_home=None, datasets={"x_ray": "/srv/ä: #1"}, soak_s=300)


def detected(text="192.0.2.10", *, clusters=None, distro="k3s", **facts):
    """Describe a bare Ubuntu host, or one with other facts."""
    entry = host_list.parse(text)
    key = HostKey(entry.host, "ssh-ed25519", "")
    contact = Contact(
        entry=entry, host=entry.host, ssh=SshConfig(user="on"), host_key=key, known_keys=(), identities=()
    )
    bare = {
        "Machine": {"name": "ubuntu", "cpus": "2"},
        "OsRelease": {"id": "ubuntu", "name": "Ubuntu", "arch": "x86_64"},
        "BootId": "here",
        "InstalledParts": [],
        "NvidiaGpus": {"devices": [], "problem": "no nvidia-smi"},
    }
    answers = {f"{name}()": value for name, value in (bare | facts).items()}
    for path in detection.KUBECONFIGS:
        answers[f"Nodes(kubectl={detection.kubectl(path)})"] = (clusters or {}).get(path)
    return detection.describe(contact, answers, distro=distro, kubeconfigs=detection.KUBECONFIGS, gateway=GATEWAY)


def fleet_of(hosts, folder):
    (folder / "fleet.yaml").write_text(texts.fleet_file(texts.by_site_id(hosts), SETTINGS, ""))
    return Fleet.from_dict(read_yaml(folder / "fleet.yaml"))


@pytest.mark.parametrize(
    ("text", "entry"),
    [
        ("ward_7", Entry(host="ward_7")),
        ("2001:db8::22", Entry(host="2001:db8::22")),
        ("[2001:db8::1]", Entry(host="2001:db8::1")),
        ("a=ada@corp@[2001:db8::1]:22", Entry(id="a", user="ada@corp", host="2001:db8::1", port="22")),
        ("ssh://ada@a.example:2222/", Entry(user="ada", host="a.example", port="2222")),
    ],
)
def test_a_host_is_parsed(text, entry):
    assert host_list.parse(text) == entry


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize(
    "text",
    [
        "# Ada's hosts\r\n\r\nberlin = ada@192.0.2.10:2222  # it's new\r\n  lyon.example ",
        "berlin\tada@192.0.2.10:2222\n- lyon.example\n",
        "ada@192.0.2.10:2222 berlin\nlyon.example,\n",
        'Site;IP address;User;Port;Notes\r\nberlin;192.0.2.10;ada;2222;"a; b"\r\n;lyon.example;;;\r\n;;;;\r\n',
        "Site-ID,Host,SSH user,SSH port\nberlin,192.0.2.10,ada,2222\n,lyon.example\n",
        "berlin ansible_ssh_host=192.0.2.10 ansible_ssh_user=ada ansible_ssh_port=2222\nlyon.example\n",
        "[edge]\nberlin ansible_host=192.0.2.10 ansible_user='ada' ansible_port=2222\n[more]\nlyon.example\n",
    ],
)
def test_a_list_is_read_as_people_save_it(tmp_path, text, encoding):
    (tmp_path / "hosts").write_bytes(text.encode(encoding))
    berlin = Entry(id="berlin", user="ada", host="192.0.2.10", port="2222")
    assert host_list.read(tmp_path / "hosts") == [berlin, Entry(host="lyon.example")]


@pytest.mark.parametrize(
    "line",
    [
        "a b",
        "-v",
        "a:0",
        "a:b",
        "a[1:3]",
        "[all:vars]",
        "ada:hunter2@a",
        "a SHA256:b",
        "a ansible_ssh_common_args='-J b'",
    ],
)
def test_a_bad_line_is_located(tmp_path, line):
    (tmp_path / "hosts").write_text(f"good\n\n{line}\n")
    with pytest.raises(ConfigError, match="line 3") as raised:
        host_list.read(tmp_path / "hosts")
    assert "hunter2" not in raised.value.message


@pytest.mark.parametrize(("count", "sizes"), [(1, [1]), (2, [1, 1]), (200, [10, 190])])
def test_hosts_with_one_name_become_distinct_sites_in_waves(tmp_path, count, sizes):
    fleet = fleet_of([detected(f"2001:db8::{number}") for number in range(count)], tmp_path)
    assert [len(sites) for _, sites in waves_of(fleet.rollout.waves, fleet.sites)] == sizes
    assert {(site.ssh.user, site.namespace, site.data[0].path) for site in fleet.sites} == {
        ("on", "fl-system", "/srv/ä: #1")
    }


def test_sites_on_one_host_install_one_cluster_and_share_no_name(tmp_path):
    fleet = fleet_of([detected(f"{name}=192.0.2.10") for name in ("a", "A", "a-tasks", "1e3")], tmp_path)
    assert [site.distro for site in fleet.sites] == ["k3s", "existing", "existing", "existing"]
    task_namespaces = {site.values["tasks"]["namespace"]["name"] for site in fleet.sites}
    assert len(task_namespaces | {site.namespace for site in fleet.sites}) == 8
    assert len({site.release_name for site in fleet.sites}) == 4


def test_the_smoke_dataset_shares_neither_a_volume_nor_a_budget_with_records(tmp_path):
    fleet = fleet_of([detected()], tmp_path)
    datasets = chart_values(fleet, fleet.sites[0], ())["datasets"]
    assert [(entry["volume"], entry.get("population")) for entry in datasets] == [("x-ray", None), ("smoke", "smoke")]
    values = read_yaml(tmp_path / "fleet.yaml")
    del values["defaults"]["datasets"]
    for change in ({}, {"datasets": [{"name": "a", "volume": "x-ray", "population": "smoke"}]}):
        values["defaults"] |= change
        with pytest.raises(ConfigError, match="smoke_data"):
            Fleet.from_dict(values)


@pytest.mark.parametrize("path", detection.KUBECONFIGS)
def test_an_owners_cluster_is_used_as_it_is(path):
    host = detected(clusters={path: [{"name": "n", "boot_id": "here"}]})
    assert (host.distro, host.kubernetes) == ("existing", {"kubeconfig": path})


@pytest.mark.extended
def test_a_loopback_address_is_refused_before_the_centre_exists(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    assert cli.run(["init", "fleet", "new", "--host", "127.0.0.1:1", "--centre", "localhost:8443"]) == 2
    assert "cannot reach the centre" in capsys.readouterr().err


def test_a_kubeconfig_for_a_cluster_elsewhere_is_ignored():
    assert detected(clusters={"/root/.kube/config": [{"name": "n", "boot_id": "elsewhere"}]}).distro == "k3s"


@pytest.mark.parametrize(
    "facts",
    [
        {"K3sState": {"state": "inactive"}},
        {"Machine": {"name": "worker", "cpus": "2", "kubelet": "yes"}},
        {"OsRelease": {"id": "rocky", "name": "Rocky", "arch": "x86_64"}},
        {"OsRelease": {"id": "raspbian", "name": "Raspbian", "arch": "armv7l"}},
    ],
)
def test_a_host_on_which_no_cluster_may_be_installed_is_refused(facts):
    with pytest.raises(ConfigError):
        detected(**facts)


def test_pod_ranges_avoid_the_hosts_networks():
    setup = dict.fromkeys(("lacks_selinux_policy", "name_servers", "routed_networks", "firewall", "firewall_rules"), "")
    setup |= {"has_default_route": True, "local_networks": ["10.1.0.0/20", "172.29.3.0/24"]}
    assert detected(HostSetup=setup).kubernetes == {}
    assert detected(HostSetup=setup, distro="microk8s").kubernetes["pod_cidr"] == "10.198.0.0/16"


@pytest.mark.parametrize(
    ("driver", "capability", "cuda"),
    [
        ("580.6", "8.9", [13]),
        ("550.5", "8.9", [12]),
        ("580.6", "7.0", [12]),
        ("570.1", "12.0", None),
        ("470", "", None),
    ],
)
def test_the_cuda_version_suits_the_driver_and_the_gpu(driver, capability, cuda):
    device = {"name": "GPU", "is_mig": False, "driver": driver, "compute_capability": capability}
    host = detected(NvidiaGpus={"devices": [device]})
    assert yaml.safe_load(texts.bundle_file([host])).get("cuda") == cuda
    assert bool(host.warnings) == (cuda is None)


def test_the_cuda_requirements_are_those_of_the_images():
    pattern = r"cuda=(\d+)\S* \S+min-driver=(\S+) \S+min-compute-capability=(\S+)"
    labels = re.findall(pattern, (ROOT / "Containerfile").read_text())
    assert {int(cuda): tuple(minimum) for cuda, *minimum in labels} == detection.CUDA


def test_a_failed_write_leaves_nothing(tmp_path):
    with pytest.raises(StorageError):
        command._write(tmp_path / "new/fleet", {"keys/a": "", "b": "", "b/c": ""})
    assert not any(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        ("fleet --centre a:1", "no host"),
        ("tabular --host 127.0.0.1:1", "the name fleet"),
        ("fleet --host a=127.0.0.1:1,a=127.0.0.1:2", "the ID a"),
    ],
)
def test_bad_options_write_nothing(tmp_path, monkeypatch, capsys, arguments, cause):
    monkeypatch.chdir(tmp_path)
    assert cli.run(["init", *arguments.split()]) == 2
    assert cause in capsys.readouterr().err
    assert not any(Path().iterdir())
