"""The steps of the host test. The tutorial's three sites share the host's cluster, and the centre runs here."""

import json
import re
import shlex
import sys
import time

import yaml

from edge.fleet import distros, tools
from edge.fleet.config import Fleet
from fl.system.network import ports
from tests.support.acceptance import host, tutorial, verdicts
from tests.support.acceptance.report import NotApplicable, StepError
from tests.support.acceptance.shell import Shell
from tests.support.pages import ROOT

LONG_S = 4 * 3600
"""For building and uploading a CUDA image over a slow connection."""
APPROVAL = re.compile(r"confirmed by the site: fl server site approve ([\w-]+ --fingerprint [\w-]+)")
CHANGES = """\
This test runs as root on {host}, which must be disposable. There it:
  * {cluster};
  * installs three sites, and NVIDIA's container toolkit and device plugin if there is a GPU;
  * writes to {data}, /var/lib/fedfleet, /var/backups/fedfleet and /etc/fedfleet;
  * opens a port that leads to a temporary centre on this machine.
On this machine it downloads files and builds images, which stay in the cache."""


class Scenario:
    """``steps`` run until one fails, and ``final_steps`` in any case."""

    def __init__(self, options, directory, report):
        self.shell = Shell(directory, report)
        self.is_installed = False
        self._options = options
        self._directory = directory
        self._report = report
        self._has_data = False
        self._page = None
        self._host = None
        self._sites = ()
        self.steps = {
            "Confirm the changes": self._confirm,
            "Record the versions": self._record_versions,
            "Examine the host": self._examine_host,
            "Start the centre": self._start_centre,
            "Put data on the host": self._create_data,
            "Write the fleet file": self._write_fleet,
            "Build the bundle": self._build_bundle,
            "Roll out and approve the sites": self._roll_out,
            "Run the conformance test": self._test_conformance,
            "Train with secure aggregation": self._train,
            "Verify the use of the GPU": self._verify_gpu,
            "Export the model": self._export,
        }
        self.final_steps = {"Collect diagnostics": self._diagnose, "Clean up": self._clean_up}

    @property
    def _distro(self):
        return distros.of(self._sites[0])

    @property
    def _has_gpu(self):
        return bool(self._sites[0].gpu.count)

    def _confirm(self):
        options = self._options
        self._page = tutorial.Tutorial(self._directory)
        cluster = f"installs {options.distro}, which changes kernel parameters and firewall rules"
        if options.distro == "existing":
            cluster = "imports images into the existing cluster"
        self._report.say(CHANGES.format(host=options.host, cluster=cluster, data=tutorial.DATA))
        if not options.yes:
            self._report.say("Continue? [y/N]")
            if sys.stdin.readline().strip().lower() not in ("y", "yes"):
                raise StepError("nothing was changed; answer y, or pass YES=1")
        return f"distro: {options.distro}"

    def _record_versions(self):
        self.shell.run("fl --version; uname -srm; ssh -V")
        self.shell.run(f"git -C {shlex.quote(str(ROOT))} describe --always --dirty", check=False)
        self.shell.run("for engine in docker podman buildah; do $engine --version 2>/dev/null || true; done")

    def _examine_host(self):
        self._host = host.Host(self._options, self._directory, self.shell)
        self._host.run(host.FACTS, quiet=True)
        self._host.run(
            f"for path in {tools.INSTALLED} {tools.SIGNERS} {tutorial.DATA}; do "
            'if [ -e $path ]; then echo "$path exists, so the host is in use; take a new host"; exit 1; fi; done',
            quiet=True,
        )

    def _start_centre(self):
        listen = f"127.0.0.1:{ports.free_port()}"
        address = self._host.forward(listen)
        self.shell.run(self._page.script("create centre", {tutorial.CENTRE: address}, ["--listen", listen]))
        with (self._directory / ".fedfleet/server/server.toml").open("a") as file:  # the default port may be taken
            file.write(f'\n[control]\nlisten = "127.0.0.1:{ports.free_port()}"\n')
        centre = self.shell.start(self._page.script("start centre"))
        self.shell.follow(centre, lambda: "sites reach it" in centre.output)
        self.shell.services.append(centre)

    def _create_data(self):
        self._has_data = True
        self._host.run(self._page.script("data"))

    def _write_fleet(self):
        options = self._options
        addresses = dict.fromkeys(tutorial.HOSTS, shlex.quote(options.host))
        self.shell.run(self._page.script("init", addresses, ["--distro", options.distro, *self._host.init_options]))
        path = self._directory / "fleet.yaml"
        fleet = yaml.safe_load(path.read_text())
        fleet["rollout"]["rollback"] = "none"  # a rollback would delete the pods whose logs the report needs
        path.write_text(yaml.safe_dump(fleet, sort_keys=False))
        self._sites = Fleet.from_dict(fleet, beside=self._directory).sites
        if options.bundle_extra:
            path = self._directory / "bundle.yaml"
            extra = yaml.safe_load(options.bundle_extra.read_text()) or {}
            path.write_text(yaml.safe_dump(yaml.safe_load(path.read_text()) | extra, sort_keys=False))
        self.shell.run("tail -n +1 fleet.yaml bundle.yaml", quiet=True)
        if self._sites[0].distro != options.distro:
            raise StepError("the host already has Kubernetes; take a new host, or pass DISTRO=existing")

    def _build_bundle(self):
        self.shell.run(self._page.script("bundle"), timeout_s=LONG_S)
        self.shell.run("cat bundle.lock", quiet=True, check=False)

    def _roll_out(self):
        approved = set()

        def approve_confirmed(line):
            for request in set(APPROVAL.findall(line)) - approved:
                approved.add(request)
                self.shell.run(self._page.script("approve site", {tutorial.REQUEST: request}))

        self.is_installed = True
        self.shell.run(self._page.script("apply"), timeout_s=LONG_S, on_line=approve_confirmed)
        self._host.run(f"{self._distro.kubectl} get nodes -o wide")

    def _test_conformance(self):
        warnings = []
        if self._has_gpu:
            time.sleep(60)  # the GPU counts as busy for a minute after the smoke run
        for site in self._sites:
            test = f"{self._kubectl(site)} exec deployment/fl-site -c site -- fl site conformance --json"
            checks = _json_in(self._host.run(test, quiet=True))["checks"]
            warnings += verdicts.check_conformance(site.id, checks, has_gpu=self._has_gpu, distro=self._options.distro)
        return "; ".join(warnings)

    def _train(self):
        self.shell.run(self._page.script("check"))
        # Secure rounds do not report their device, but with this setting a task fails instead of using the CPU.
        options = ["--set", "training.device=cuda"] if self._has_gpu else []
        run = self.shell.start(self._page.script("run", options=options))
        for site in self._sites:
            self._approve_study(site, run)
        self.shell.finish(run, timeout_s=3600)
        return verdicts.check_rounds(self._facts_of("sepsis"), len(self._sites))

    def _approve_study(self, site, run):
        substitutions = {tutorial.KUBECTL: self._kubectl(site)}

        def pending_study():
            time.sleep(10)
            study = self._host.run(self._page.script("show study", substitutions), quiet=True, check=False)
            return re.search(r"to approve: fl site study approve ([\w-]+)", study)

        substitutions["STUDY"] = self.shell.follow(run, pending_study)[1]
        self._host.run(self._page.script("approve study", substitutions), quiet=True)
        self._report.say(f"    approved the study at {site.id}")

    def _verify_gpu(self):
        verdicts.check_device(self._facts_of("smoke"), "cuda" if self._has_gpu else "cpu")
        if not self._has_gpu:
            raise NotApplicable("fl init found no usable NVIDIA GPU, so the sites trained on the CPU")
        return "the smoke run reported the device cuda, and the secure run required it"

    def _export(self):
        models = _json_in(self.shell.run(self._page.script("list models", options=["--json"]), quiet=True))
        newest = max(model["number"] for model in models if "sepsis" in model["run"])
        self.shell.run(self._page.script("export", {"MODEL": newest}))

    def _diagnose(self):
        if not self.is_installed:
            raise NotApplicable("nothing was installed")
        self.shell.services.clear()  # one of them may be what failed
        for template in host.DIAGNOSTICS:
            script = template.format(kubectl=self._distro.kubectl_within(20), units=" ".join(self._distro.units))
            self._host.run(script, check=False, quiet=True)
        for script in ("fl fleet status fleet.yaml", "fl server site list", "fl fleet doctor fleet.yaml"):
            self.shell.run(script, check=False, quiet=True)
        self.shell.run("tail -n 100 .fedfleet/fleet/*/worker.log", check=False, quiet=True)
        commands = self._report.current.commands
        succeeded = sum(command.status == "exit status 0" for command in commands)
        return f"{succeeded} of {len(commands)} commands exited with status 0"

    def _clean_up(self):
        self.shell.stop_all()
        if self.is_installed and self._options.keep:
            raise NotApplicable("KEEP=1 leaves the sites installed")
        if self.is_installed:
            self.shell.run("fl fleet remove fleet.yaml --yes", timeout_s=1800)
            self.is_installed = False
        if not self._has_data:
            raise NotApplicable("the host was not changed")
        self._host.run(f"rm -rf {tutorial.DATA}")

    def _kubectl(self, site):
        return f"{self._distro.kubectl} -n {site.namespace}"

    def _facts_of(self, name):
        runs = _json_in(self.shell.run("fl run list --json", quiet=True))
        (run,) = (run["id"] for run in runs if name in run["id"])
        self.shell.run(f"fl run report {run} --out {name}.json", quiet=True)
        return json.loads((self._directory / f"{name}.json").read_text())


def _json_in(output):
    """Return the JSON document in a command's output, which also has its warnings."""
    start = re.search(r"(?m)^[{\[]", output).start()
    return json.JSONDecoder().raw_decode(output, start)[0]
