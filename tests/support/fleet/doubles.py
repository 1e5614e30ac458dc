#!/usr/bin/python3 -ISs
"""Test doubles for k3s, microk8s, snap, Helm, systemctl and others, modelled on their sources.

The name under which this file is invoked selects the program. Each double keeps the real program's constraints:

* systemd knows a unit only once its file is there: a K3s agent's is ``k3s-agent``
* K3s looks for NVIDIA's runtime when it starts, and reads encrypted Secrets only with the flag that encrypted them
* a snap wants its assertion, its base and ``snapd``; MicroK8s is ready when its own images are there or can be pulled
* containerd of MicroK8s calls NVIDIA's runtime ``nvidia-container-runtime``, that of K3s ``nvidia``
* Helm 3 does not know the flags of Helm 4, and either takes a release away whose pods are not ready in time
* the device plugin goes to nodes with a label only, and a RuntimeClass' handler cannot be changed

A command line that ``GRAMMAR`` does not describe fails, and is recorded in ``refused``, because the fleet's facts
discard errors. If the directory ``DOUBLES_PARSERS`` has the real ctr, kubectl or Helm, that parses the line first.

A host is configured in ``nature.json``: ``internet``, ``gpus``, ``driver``, ``knows_nvidia`` (a containerd that
is not the fleet's), ``approval``, ``sick``, ``helm_s``, ``helm_fails``, ``capability``, ``cuda_error``,
``storage_class`` (the default one of an existing cluster), ``checks`` (the conformance test's results),
``forbids_exec`` (so that it cannot run), ``start_fails``, ``first_boot``, ``provisioner`` (MicroK8s' add-on's tag).
All calls are recorded in ``log``.
``DOUBLES_ROOT`` is the host's root, if that is a folder.
"""

import fcntl
import json
import os
import re
import sys
import time

ROOT = os.environ.get("DOUBLES_ROOT", "")
HOME = f"{ROOT}/var/lib/doubles"
K3S = f"{ROOT}/var/lib/rancher/k3s"
MICROK8S = f"{ROOT}/var/snap/microk8s/current"
CALICO = [f"docker.io/calico/{name}:v3.29.3" for name in ("cni", "node", "kube-controllers")]
PAUSE = "registry.k8s.io/pause:3.10"
COREDNS_TAGS = {"1.34": "1.12.3", "1.35": "1.13.1", "1.36": "1.14.3"}
PLUGIN_LABELS = ("nvidia.com/gpu.present=true", "feature.node.kubernetes.io/pci-10de.present=true")
HELM_FLAGS = {
    "3": "--install --atomic --wait --timeout --history-max --description --kubeconfig -n -f -o --max --template "
    "--set --set-string",
    "4": "--install --rollback-on-failure --atomic --wait --timeout --history-max --description --kubeconfig -n -f -o "
    "--max --template --set --set-string",
}
GRAMMAR = {
    "systemctl": {
        "is-active": "NAME...",
        "enable": "NAME --no-reload",
        "disable": "NAME --no-reload",
        "restart": "NAME",
        "stop": "NAME",
    },
    "snap": {
        "list": "NAME",
        "ack": "FILE",
        "wait system seed.loaded": "",
        "install": "NAME --classic --channel=",
        "refresh": "NAME --hold --channel=",
        "enable": "NAME",
        "remove": "NAME --purge",
    },
    "k3s": {"--version": ""},
    "microk8s": {"start": "", "enable": "NAME", "status": "--wait-ready --timeout= --format="},
    "containerd": {"config dump": ""},
    "ctr": {
        "version": "",
        "images ls": "",
        "images import": "FILE",
        "images pull": "NAME --hosts-dir=",
        "images label": "NAME LABEL",
    },
    "kubectl": {
        "get": "NAME... -o= -l= --ignore-not-found --sort-by=",
        "apply": "-f= --server-side --force-conflicts",
        "create secret generic": "NAME --from-file=",
        "create configmap": "NAME --from-file=",
        "create": "-f=",
        "delete": "NAME... --ignore-not-found --timeout= --wait=",
        "label node": "NAME LABEL --overwrite",
        "logs fl-gpu-test": "--tail=",
        "logs": "-l= -c= --tail= --since= --all-containers --prefix",
        "rollout restart": "NAME",
        "wait": "KIND --for= --all --timeout=",
        "exec": "NAME -c= --",
    },
    "helm": {
        "version": "--template=",
        "history": "NAME --max= -o=",
        "upgrade": "NAME CHART --install --rollback-on-failure --atomic --wait --timeout= --history-max= "
        "--description= -f= --set= --set-string=",
        "rollback": "NAME REVISION --wait --timeout= --history-max=",
        "uninstall": "NAME --wait --timeout=",
    },
    "fl": {"site conformance": "--json --home= --timeout= --no-gpu"},
    "journalctl": {"": "-u= -n= --no-pager"},
}
"""The operands and flags of each command. A flag that ends in ``=`` takes a value, and ``--`` takes the rest."""

GLOBAL_FLAGS = {
    "ctr": "--address= --namespace= -n=",
    "kubectl": "--kubeconfig= --request-timeout= -n=",
    "helm": "--kubeconfig= -n=",
}
ADDONS = ("rbac", "dns", "hostpath-storage")


class UsageError(Exception):
    """A command line that a double does not understand."""


def main():
    os.makedirs(HOME, exist_ok=True)
    program, words = os.path.basename(sys.argv[0]), sys.argv[1:]
    with open(f"{HOME}/lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with open(f"{HOME}/log", "a") as log:
            log.write(json.dumps([program, *words]) + "\n")
    programs = {"k3s": k3s, "helm": helm, "snap": snap, "microk8s": microk8s, "systemctl": systemctl, "ctr": ctr,
                "kubectl": existing, "containerd": containerd, "nvidia-smi": nvidia_smi, "sysctl": sysctl}  # fmt: skip
    programs["journalctl"] = journalctl
    try:
        return programs[program](words)
    except UsageError as error:
        message = f"{program} {' '.join(words)}: {error}"
        with open(f"{HOME}/refused", "a") as file:
            file.write(message + "\n")
        return fail(message, 2)


def parse(program, words):
    """Return the command, operands and flags of a command line."""
    rest = list(words)
    flags = {}
    global_flags = GLOBAL_FLAGS.get(program, "").split()
    while global_flags and rest and rest[0].startswith("-"):
        take_flag(rest, global_flags, flags)
    command = next((name for name in GRAMMAR[program] if rest[: len(name.split())] == name.split()), None)
    if command is None:
        raise UsageError("unknown command")
    del rest[: len(command.split())]
    parse_with_real_program(program, [*words[: len(words) - len(rest)], "--help", *rest])

    allowed = GRAMMAR[program][command].split()
    if program != "ctr":  # ctr takes its global flags only before the command
        allowed += global_flags
    operands = []
    while rest:
        if rest[0].startswith("-") and rest[0] != "-":
            take_flag(rest, allowed, flags)
        else:
            operands.append(rest.pop(0))
    expected = [word for word in allowed if not word.startswith("-")]
    if len(operands) < len(expected) or (len(operands) > len(expected) and "NAME..." not in expected):
        raise UsageError(f"expected the operands {expected}")
    return command, operands, flags


def take_flag(rest, allowed, flags):
    """Move the first flag of ``rest`` and its value into ``flags``."""
    name, equals, value = rest.pop(0).partition("=")
    if f"{name}=" in allowed and (equals or rest):
        flags[name] = value if equals else rest.pop(0)
    elif name not in allowed or equals:
        raise UsageError(f"unknown flag: {name}")
    elif name == "--":
        flags[name] = rest.copy()
        rest.clear()
    else:
        flags[name] = ""


def parse_with_real_program(program, words):
    """Let the real program parse each distinct line once. ``words`` has ``--help``, so it connects to nothing."""
    folder = os.environ.get("DOUBLES_PARSERS")
    if not folder or not os.path.exists(f"{folder}/{program}"):
        return
    line = re.sub(r"[0-9a-f]{16,}", "0", json.dumps([program, *words]).replace(ROOT, "")) + "\n"
    if line in read(f"{folder}/accepted"):
        return
    import subprocess

    env = {"HOME": folder, "KUBECONFIG": f"{folder}/none", "CONTAINERD_ADDRESS": f"{folder}/none"}
    argv = [f"{folder}/{program}", *words]
    done = subprocess.run(argv, stdin=subprocess.DEVNULL, capture_output=True, text=True, env=env, check=False)
    if done.returncode:
        raise UsageError(f"the real {program}: {' '.join(done.stderr.split())}")
    with open(f"{folder}/accepted", "a") as file:
        file.write(line)


def fail(words, status=1):
    print(words, file=sys.stderr)
    return status


def load():
    try:
        with open(f"{HOME}/state.json") as file:
            return json.load(file)
    except FileNotFoundError:
        return {"active": [], "images": {}, "revisions": {}, "objects": {}, "snaps": {}, "acked": [], "addons": [],
                "labels": [], "values": {}}  # fmt: skip


def save(state):
    with open(f"{HOME}/state.json.new", "w") as file:
        json.dump(state, file)
    os.replace(f"{HOME}/state.json.new", f"{HOME}/state.json")


def nature(key, default=None):
    try:
        with open(f"{HOME}/nature.json") as file:
            return json.load(file).get(key, default)
    except FileNotFoundError:
        return default


def read(path):
    try:
        with open(path) as file:
            return file.read()
    except FileNotFoundError:
        return ""


def write(path, text):
    os.makedirs(os.path.dirname(path), exist_ok=True)
    with open(path, "w") as file:
        file.write(text)


# ---- the host ----


def systemctl(words):
    state = load()
    command, units, _ = parse("systemctl", words)
    if command == "is-active":
        print("\n".join("active" if unit in state["active"] else "inactive" for unit in units))
        return 0 if set(units) <= set(state["active"]) else 3
    for unit in units:
        file = unit if unit.endswith(".timer") else f"{unit}.service"
        if not os.path.exists(f"{ROOT}/etc/systemd/system/{file}"):
            return fail(f"Failed to {command} {file}: Unit {file} not found.", 5)
        if unit.endswith(".timer"):
            state.setdefault("timer_commands", []).append(command)
        elif command == "restart":
            start_k3s(unit)
            state["active"] = sorted({*state["active"], unit})
        elif command == "stop":
            state["active"] = [other for other in state["active"] if other != unit]
    save(state)
    return 0


def journalctl(words):
    parse("journalctl", words)
    print("-- No entries --")
    return 0


def start_k3s(unit):
    """pkg/agent/containerd finds runtimes by their programs; pkg/daemons/control has the provider's configuration."""
    runtime = '[runtimes."nvidia"]\n' if has("nvidia-container-runtime") else ""
    write(f"{K3S}/agent/etc/containerd/config.toml", f'[runtimes."runc"]\n{runtime}')
    if unit == "k3s" and not os.path.exists(f"{K3S}/server/cred"):
        os.makedirs(f"{K3S}/server/cred")
        if encrypts():
            write(f"{K3S}/server/cred/encryption-config.json", "{}")


def has(program):
    return any(os.path.exists(f"{place}/{program}") for place in os.environ["PATH"].split(":"))


def encrypts():
    return "secrets-encryption: true" in read(f"{ROOT}/etc/rancher/k3s/config.yaml")


def sysctl(words):
    if "=" not in " ".join(words) and "-p" not in words:
        print("\n".join(f"{word} = 0" for word in words))
    return 0


def nvidia_smi(words):
    for number in range(nature("gpus", 0)):
        if "compute_cap" in words[0]:
            print(f"{number}, {nature('capability', '8.9')}")
            continue
        print(f"{number}, NVIDIA L4, GPU-{number}, 23034, {nature('driver', '550.54.15')}, Disabled")
    return 0


def snap(words):
    state = load()
    command, names, flags = parse("snap", words)
    if command in ("refresh", "enable") and names[0] not in state["snaps"]:
        return fail(f'error: snap "{names[0]}" is not installed')
    if command == "list":
        if names[0] not in state["snaps"]:
            return fail("error: no matching snaps installed")
        entry = state["snaps"][names[0]]
        print("Name      Version  Rev   Tracking       Publisher   Notes")
        version = f"v{state.get('track', '1.34')}.1"
        print(f"{names[0]}  {version}  {entry['revision']}  {entry['channel']}  canonical✓  {entry['notes']}")
    elif command == "ack":
        state["acked"] += re.findall(r"^snap-name: (\S+)", read(names[0]), re.MULTILINE)
    elif command == "wait system seed.loaded":
        state["is_seeded"] = True
    elif command == "install":
        if nature("first_boot") and not state.get("is_seeded"):
            return fail("error: too early for operation, device not yet seeded or device model not acknowledged")
        if status := install_snap(state, names[0], flags):
            return status
    elif command == "refresh" and "--hold" in flags:
        state["snaps"][names[0]]["notes"] = "classic,held"
    elif command == "refresh":
        entry = state["snaps"][names[0]]
        entry["channel"] = flags.get("--channel", entry["channel"])
    elif command == "enable":
        entry = state["snaps"][names[0]]
        if "disabled" not in entry["notes"]:
            return fail(f'error: cannot enable "{names[0]}": snap "{names[0]}" already enabled')
        entry["notes"] = entry["notes"].replace("disabled,", "")
    elif command == "remove":
        state["snaps"].pop(names[0], None)
        os.remove(f"{ROOT}/snap/bin/{names[0]}")
        import shutil

        shutil.rmtree(f"{ROOT}/var/snap/{names[0]}", ignore_errors=True)
        state["active"] = [unit for unit in state["active"] if unit != names[0]]
    save(state)
    return 0


def install_snap(state, what, flags):
    """overlord/snapstate/handlers.go, installPrereqs; a file needs the store's signature."""
    if os.path.exists(what):
        found = json.loads(read(what))
        if found["name"] not in state["acked"]:
            return fail(f'error: cannot find signatures with metadata for snap "{what}"')
        channel = "-"
    elif nature("internet", True):
        found = {"name": what, "revision": 8511, "base": "core22"}
        channel = flags.get("--channel", "latest/stable")
    else:
        return fail(f'error: cannot install "{what}": Post "https://api.snapcraft.io": dial tcp: lookup failed')
    if found["name"] == "microk8s" and "--classic" not in flags:
        return fail('error: This revision of snap "microk8s" was published using classic confinement')
    for name in ("snapd", found.get("base")):
        if name and found["name"] not in ("snapd", name) and found.get("base") and name not in state["snaps"]:
            if not nature("internet", True):
                return fail(f'error: cannot perform the following tasks: cannot install snap base "{name}"')
            state["snaps"][name] = {"channel": "latest/stable", "notes": "base", "revision": "1"}
    notes = state["snaps"].get(found["name"], {}).get("notes", "classic")  # a hold outlives another revision
    state["snaps"][found["name"]] = {"channel": channel, "notes": notes, "revision": str(found["revision"])}
    if found["name"] == "microk8s":
        os.makedirs(f"{ROOT}/snap/bin", exist_ok=True)
        if not os.path.lexists(f"{ROOT}/snap/bin/microk8s"):
            os.symlink(os.path.realpath(sys.argv[0]), f"{ROOT}/snap/bin/microk8s")
        state["track"] = found.get("track") or (channel[:4] if channel[:4] in COREDNS_TAGS else "1.34")
        write_manifests(state["track"])
    return 0


def write_manifests(track):
    """The files in which the snap's hooks name images, with the tags of its source and of microk8s-core-addons."""
    runtimes = "[runtimes.runc]\n[runtimes.nvidia-container-runtime]\n"
    write(f"{MICROK8S}/args/containerd-template.toml", f'  sandbox_image = "{PAUSE}"\n{runtimes}')
    write(f"{MICROK8S}/args/containerd-env", "")
    write(f"{MICROK8S}/args/cni-network/cni.yaml", "".join(f"  image: {name}\n" for name in CALICO))
    addons = f"{ROOT}/var/snap/microk8s/common/addons/core/addons"
    if os.path.exists(addons):  # snap/hooks/configure clones them only once
        return
    write(f"{addons}/dns/coredns.yaml", f"  image: coredns/coredns:{COREDNS_TAGS[track]}\n")
    provisioner = f"  image: cdkbot/hostpath-provisioner:{nature('provisioner', '1.6.0')}\n"
    helper = "  env:\n    - name: BUSYBOX_IMAGE\n      value: busybox:1.28.4\n"
    write(f"{addons}/hostpath-storage/storage.yaml", provisioner + helper)


# ---- the cluster ----


def k3s(words):
    if words[:1] == ["kubectl"]:
        return kubectl(words[1:], "k3s" in load()["active"])
    if words[:1] == ["ctr"]:
        return ctr(words[1:], default_namespace="k8s.io")  # pkg/ctr/main.go changes defaults, and adds no arguments
    parse("k3s", words)
    print("k3s version v1.34.1+k3s1 (24fc436e)\ngo version go1.24.6")
    return 0


def existing(words):
    return kubectl(words, True)


def containerd(words):
    """``containerd config dump`` of an existing cluster, with or without the NVIDIA runtime."""
    parse("containerd", words)
    names = ["runc", *(["nvidia"] if nature("knows_nvidia") else [])]
    print("\n".join(f"[plugins.'io.containerd.cri.v1.runtime'.containerd.runtimes.{name}]" for name in names))
    return 0


def microk8s(words):
    state = load()
    if words[:1] == ["kubectl"]:
        return kubectl(words[1:], is_microk8s_ready(state))
    if words[:1] == ["ctr"]:  # the wrapper prepends microk8s-resources/default-args/ctr
        address = f"{ROOT}/var/snap/microk8s/common/run/containerd.sock"
        return ctr([f"--address={address}", "--namespace", "k8s.io", *words[1:]])
    command, names, flags = parse("microk8s", words)
    if command == "status":
        return microk8s_status(state, flags)
    if command == "start":
        if nature("start_fails"):
            return fail("Failed to start microk8s services.")
        state["active"] = sorted({*state["active"], "microk8s"})
    elif names[0] not in ADDONS:
        raise UsageError("unknown add-on")
    elif not is_microk8s_ready(state):
        return fail("microk8s is not running, try microk8s start")
    else:
        state["addons"] = sorted({*state["addons"], names[0]})
        if names[0] == "rbac":
            write(f"{MICROK8S}/args/kube-apiserver", "--authorization-mode=RBAC,Node\n")
    save(state)
    return 0


def microk8s_status(state, flags):
    """scripts/wrappers/status.py, whose exit status is 0 if MicroK8s is stopped."""
    if flags.get("--format", "yaml") != "yaml" or not flags.get("--timeout", "0").isdigit():
        raise UsageError("unknown format or timeout")
    if "microk8s" not in state["active"]:
        print("microk8s is not running, try microk8s start")
        return 0
    is_running = is_microk8s_ready(state)
    if "--format" in flags:
        print(f"microk8s:\n  running: {is_running}\naddons:")
        for name in state["addons"]:
            print(f"  - name: {name}\n    status: enabled")
    else:
        print("microk8s is running" if is_running else "microk8s is not running.")
    return 0 if is_running else 1


def is_microk8s_ready(state):
    """A node is ready when Calico runs on it, whose image the snap does not hold."""
    has_images = all(name in state["images"] for name in (*CALICO, PAUSE))
    return "microk8s" in state["active"] and (has_images or nature("internet", True))


def kubectl(words, is_up):
    command, names, flags = parse("kubectl", words)
    if flags.get("-f", "-") != "-":
        raise UsageError("only standard input is read")
    if not is_up:
        return fail("The connection to the server 127.0.0.1:6443 was refused - did you specify the right host or port?")
    state = load()
    settle(state)
    status = 0
    if command == "get":
        status = get(state, names, flags)
    elif command == "exec":
        status = conformance(state, names[0], flags)
    elif command == "create":
        state["gpu_tests"] = [*state.get("gpu_tests", []), json.load(sys.stdin)]
    elif command == "logs fl-gpu-test":
        print(nature("cuda_error", ""))
    elif command == "label node":
        state["labels"] = sorted({*state["labels"], names[1]})
    elif command == "apply":
        document = json.load(sys.stdin)
        name = f"{document['kind'].lower()}/{document['metadata']['name']}"
        if document.get("handler") != state["objects"].get(name, document).get("handler"):
            return fail('The RuntimeClass "nvidia" is invalid: handler: field is immutable')
        state["objects"][name] = document
    elif command.startswith("create "):
        kind = command.split()[1]
        write(f"{HOME}/{kind}", sys.stdin.read())
        made = {"kind": kind.capitalize(), "metadata": {"name": names[0]}}
        state["objects"][f"{kind}/{names[0]}"] = made | ({"data": {"token": ""}} if kind == "secret" else {})
    elif command == "delete":
        state["objects"].pop("/".join(names), None)
    save(state)
    return status


def get(state, names, flags):
    output, _, jsonpath = flags.get("-o", "wide").partition("=")
    revisions = state["revisions"].get("fl-site", [])
    match [*names, output]:
        case ["storageclass,pvc", "json"]:
            items(*storage_classes(state))
        case ["pvc", "name"]:
            if nature("hides_claims"):
                return fail("Error from server (Forbidden): persistentvolumeclaims is forbidden")
            for name in nature("owners_claims", {}).get(flags["-n"], []):
                print(f"persistentvolumeclaim/{name}")
        case ["deployment", "name"]:
            print("deployment.apps/fl-site" if revisions else "")
        case ["secret", name, "jsonpath"]:
            secret = state["objects"].get(f"secret/{name}")
            if secret is None:
                return fail("Error from server (NotFound): secrets not found")
            print(secret["data"].get(jsonpath.removeprefix("{.data.")[:-1], ""), end="")
        case ["pod", "fl-gpu-test", "jsonpath"]:
            print("Failed" if nature("cuda_error") else "Succeeded" if gpus(state) else "Pending", end="")
        case ["nodes", "jsonpath"]:
            print("edge" if boot_id() in jsonpath else "")
        case ["nodes", "json"]:
            items(node(state))
        case ["pods", "json"]:
            items(*([pod(state, revisions)] if revisions else []))
        case ["pods" | "events", "wide"]:
            print("NAME")
        case _ if "--ignore-not-found" in flags and all("/" in name for name in names):
            if any(name.startswith("secret/") for name in names) and not can_read_secrets():
                return fail("Error from server (InternalError): unable to transform key: no matching prefix found")
            items(*(state["objects"][name] for name in names if name in state["objects"]))
        case _:
            raise UsageError("unknown resource or output format")
    return 0


def conformance(state, target, flags):
    """``fl site conformance`` in the site's container. kubectl adds a line to the errors of a command that fails."""
    program, *words = flags.get("--") or [""]
    if (target, flags.get("-c"), program) != ("deployment.apps/fl-site", "site", "fl"):
        raise UsageError("unknown pod, container or program")
    parse("fl", words)
    if nature("forbids_exec"):
        return fail('Error from server (Forbidden): pods "fl-site-0" is forbidden: cannot create resource "pods/exec"')
    state["conformance"] = words
    checks = nature("checks", [{"name": "task", "status": "ok", "detail": "", "fix": "", "values": {}}])
    has_passed = all(check["status"] != "failed" for check in checks)
    print(json.dumps({"ok": has_passed, "checks": checks}, indent=2))
    return 0 if has_passed else fail("command terminated with exit code 1")


def storage_classes(state):
    """K3s has local-path, and MicroK8s gets its class from an add-on."""
    name = "microk8s-hostpath" if "hostpath-storage" in state["addons"] else nature("storage_class", "standard")
    name = "local-path" if "k3s" in state["active"] else name
    metadata = {"name": name, "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}}
    return [{"kind": "StorageClass", "metadata": metadata, "provisioner": "example.org/local"}] if name else []


def can_read_secrets():
    was_encrypted = os.path.exists(f"{K3S}/server/cred/encryption-config.json")
    return encrypts() or not was_encrypted


def settle(state):
    """Simulate the site's pod: it enrols with its token, immediately or after approval."""
    if not state["revisions"].get("fl-site") or "secret/fl-site-join" not in state["objects"]:
        return
    if nature("approval") != "operator" or os.path.exists(f"{HOME}/approved"):
        joined = {"kind": "Secret", "metadata": {"name": "fl-site-identity"}, "data": {"site.toml": ""}}
        state["objects"].setdefault("secret/fl-site-identity", joined)


def boot_id():
    return read("/proc/sys/kernel/random/boot_id").strip()


def node(state):
    offered = gpus(state)
    status = {
        "conditions": [{"type": "Ready", "status": "True"}],
        "nodeInfo": {"kubeletVersion": "v1.34.1+k3s1", "bootID": boot_id()},
        "allocatable": {"cpu": "4"} | ({"nvidia.com/gpu": str(offered)} if offered else {}),
    }
    labels = dict(label.split("=") for label in state["labels"])
    return {"kind": "Node", "metadata": {"name": "edge", "labels": labels}, "status": status}


def gpus(state):
    """How many the device plugin offers: it must be there, on this node, with a runtime that shows it the GPUs."""
    if not state["revisions"].get("nvidia-device-plugin") or not {*PLUGIN_LABELS} & {*state["labels"]}:
        return 0
    handler = state["objects"].get("runtimeclass/nvidia", {}).get("handler")
    files = f"{K3S}/agent/etc/containerd/config.toml", f"{MICROK8S}/args/containerd-template.toml"
    known = re.findall(r'runtimes\."?([\w-]+)', "".join(map(read, files)))
    known += ["nvidia"] if nature("knows_nvidia") else []
    replicas = re.search(r"replicas: (\d+)", state["values"].get("nvidia-device-plugin", ""))
    return nature("gpus", 0) * (int(replicas[1]) if replicas else 1) if handler in known else 0


def items(*found):
    print(json.dumps({"kind": "List", "items": list(found)}))


def is_ready(state, revisions):
    return "secret/fl-site-identity" in state["objects"] and digest(revisions) != nature("sick")


def pod(state, revisions):
    """The init container enrols, and blocks the pod until the site is approved."""
    ready = is_ready(state, revisions)
    conditions = [{"type": "Ready", "status": "True" if ready else "False"}]
    if "secret/fl-site-identity" in state["objects"]:
        waiting = {} if ready else {"waiting": {"reason": "CrashLoopBackOff"}}
        status = {
            "phase": "Running",
            "containerStatuses": [{"restartCount": 0, "state": waiting, "imageID": "x@sha256:1"}],
        }
    else:
        enrol = {"name": "enrol", "restartCount": 0, "state": {"running": {}}, "imageID": "x@sha256:1"}
        begun = {"name": "site", "restartCount": 0, "state": {"waiting": {"reason": "PodInitializing"}}}
        status = {"phase": "Pending", "initContainerStatuses": [enrol], "containerStatuses": [begun]}
    name = f"fl-site-{revisions[-1]['revision']}"
    return {"kind": "Pod", "metadata": {"name": name}, "status": {**status, "conditions": conditions}}


def ctr(words, default_namespace="default"):
    command, names, flags = parse("ctr", words)
    if "-n" in flags and "--namespace" in flags:
        raise UsageError("Cannot use two forms of the same flag: n namespace")
    if flags.get("-n", flags.get("--namespace", default_namespace)) != "k8s.io":
        raise UsageError("the kubelet uses only the namespace k8s.io")
    state = load()
    if command == "images label" and names[0] not in state["images"]:
        return fail(f'ctr: image "{names[0]}": not found')
    if command == "images ls":
        print("REF TYPE DIGEST SIZE PLATFORMS LABELS")
        for name, found in state["images"].items():
            label = state.get("image_labels", {}).get(name, "-")
            print(f"{name} application/vnd.oci.image.manifest.v1+json {found} 1.0 MiB linux/amd64 {label}")
    elif command == "images label":
        state.setdefault("image_labels", {})[names[0]] = names[1]
        save(state)
    elif command == "images pull":
        if not nature("internet", True):
            return fail(f'ctr: failed to resolve reference "{names[0]}": dial tcp: lookup failed')
        state["images"][names[0]] = f"sha256:{'0' * 64}"
        save(state)
    elif command == "images import":
        import io
        import tarfile  # takes longer than all the rest

        with tarfile.open(fileobj=io.BytesIO(sys.stdin.buffer.read())) as archive:
            names = set(archive.getnames())
            index = json.load(archive.extractfile("./index.json"))
            entry = index["manifests"][0]
            manifest = json.load(archive.extractfile(f"./blobs/sha256/{entry['digest'][7:]}"))
            for layer in [*manifest["layers"], manifest["config"]]:
                if f"./blobs/sha256/{layer['digest'][7:]}" not in names:
                    return fail(f"content {layer['digest']} not found")
        for entry in index["manifests"]:
            state["images"][entry["annotations"]["io.containerd.image.name"]] = entry["digest"]
        save(state)
    return 0


# ---- Helm ----


def helm(words):
    # The last line of a copy can say which version it is.
    version = (re.findall(r"^# helm (v\S+)$", read(os.path.realpath(sys.argv[0])), re.MULTILINE) or ["v4.1.4"])[-1]
    command, names, flags = parse("helm", words)
    for flag in flags:
        if flag not in HELM_FLAGS[version[1]].split():
            raise UsageError(f"unknown flag: {flag}")
    if command == "version":
        print(version)
        return 0
    state = load()
    name = names[0]
    settle(state)
    revisions = state["revisions"].setdefault(name, [])
    if command == "history":
        if not revisions:
            return fail("Error: release: not found")
        print(json.dumps(revisions))
    elif command == "upgrade":
        return upgrade(state, name, flags)
    elif command == "rollback":
        for entry in revisions:
            entry["status"] = "superseded" if entry["status"] == "deployed" else entry["status"]
            if entry["status"].startswith("pending"):
                entry["status"] = "failed"
        revise(state, name, "deployed", f"Rollback to {names[1]}")
    elif command == "uninstall":
        del state["revisions"][name]
        save(state)
    return 0


def upgrade(state, name, flags):
    """As in pkg/action/install.go and upgrade.go: with the flag, a release that is not ready in time is undone."""
    is_first = not state["revisions"][name]
    revise(state, name, "pending-install" if is_first else "pending-upgrade", flags["--description"])
    time.sleep(nature("helm_s", 0))
    state = load()
    state["values"][name] = read(flags["-f"])
    settle(state)
    is_late = "--wait" in flags and name == "fl-site" and "secret/fl-site-identity" not in state["objects"]
    if nature("helm_fails") or is_late:
        state["revisions"][name][-1]["status"] = "failed"
        if is_first and {"--rollback-on-failure", "--atomic"} & {*flags}:
            del state["revisions"][name]
            save(state)
            return fail(f"Error: release {name} failed, and has been uninstalled due to rollback-on-failure being set: "
                        "context deadline exceeded")  # fmt: skip
        save(state)
        return fail("Error: UPGRADE FAILED: context deadline exceeded")
    for entry in state["revisions"][name][:-1]:
        entry["status"] = "superseded" if entry["status"] == "deployed" else entry["status"]
    state["revisions"][name][-1]["status"] = "deployed"
    settle(state)
    save(state)
    return 0


def revise(state, name, status, description):
    revisions = state["revisions"][name]
    entry = {"revision": len(revisions) + 1, "status": status, "description": description}
    revisions.append({**entry, "updated": "", "chart": "fl-site-1.0.0", "app_version": "0.7.1"})
    save(state)


def digest(revisions):
    description = revisions[-1]["description"]
    if description.startswith("Rollback to "):
        return digest(revisions[: int(description.split()[-1])])
    return description.removeprefix("fedfleet ")


if __name__ == "__main__":
    sys.exit(main())
