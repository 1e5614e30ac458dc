"""Follows the Helm tutorial as its operator and its three owners, with one method for each section."""

import re
import shutil

from tests.e2e.cluster_sites import heart_tables
from tests.e2e.cluster_sites.machines import tables_of
from tests.support import pages
from tests.support.walkthrough import Walkthrough

PAGE = "docs/tutorials/deploy-with-helm.md"
EXAMPLE_SITE = "cleveland"
FINGERPRINT = r"([0-9a-f]{4}(?:-[0-9a-f]{4})+)"


def shown_output(section, site_id):
    """Return a pattern for the output that a section shows."""
    (text,) = pages.fences(f"{PAGE}#{section}", "text")
    parts = text.replace(EXAMPLE_SITE, site_id).split("…")
    return "(?s)" + ".*".join(re.escape(part.strip()) for part in parts if part.strip())


class Tutorial:
    def __init__(self, machines):
        self.sites = machines.sites
        self.operator = machines.operator
        self.owners = machines.owners
        self.directory = self.operator.home / "federation"
        self.page = Walkthrough(PAGE, self.directory, machines.substitutions)
        self.invitation_output = ""
        self.run = ""

    def follow(self):
        self.build_images()
        self.install_centre()
        self.invite_sites()
        self.install_sites()
        self.approve_sites()
        self.submit_task()
        self.approve_study()
        self.get_model()
        self.page.finish()

    def build_images(self):
        self.operator.run(self.page.take("make install"))
        self.operator.run(self.page.take("fl fleet images"))

    def install_centre(self):
        self.operator.run(self.page.take("fl server roster init"))
        self.operator.run(self.page.take("chart="))
        self.operator.run(self.page.take("kubectl"))

    def invite_sites(self):
        self.invitation_output = self.operator.run(self.page.take("fl server site invite"))
        for site_id, owner in self.owners.items():
            shutil.move(self.directory / f"invitation-{site_id}", owner.home)

    def install_sites(self):
        write_samples = self.page.take("python3 sample.py")
        install = self.page.take("sh invitation")
        for site_id, owner in self.owners.items():
            shutil.copy(self.directory / "sample.py", owner.home)
            owner.run(write_samples.replace(EXAMPLE_SITE, site_id))
            heart_tables.replace_samples(site_id, tables_of(self.sites[site_id]))
            self.add_values(site_id, (self.directory / "fl-site.yaml").read_text())
            owner.start(install.replace(EXAMPLE_SITE, site_id))
        for site_id, owner in self.owners.items():
            owner.expect(shown_output("install-each-site", site_id))

    def approve_sites(self):
        approve = self.page.take("fl server site approve")
        fingerprints = {}
        for site_id, owner in self.owners.items():
            assert owner.expect(r"; CA (\S+)")[1] in self.invitation_output
            fingerprints[site_id] = owner.expect(f"fingerprint of {site_id}: {FINGERPRINT}")[1]
            self.operator.start(approve.replace(EXAMPLE_SITE, site_id))
            self._confirm(f"{site_id} requests approval with fingerprint", fingerprints[site_id])
            self.operator.finish()
            owner.finish()
            owner.expect(shown_output("approve-the-sites", site_id))
        self.operator.start(self.page.take("fl server roster sign"))
        for site_id in sorted(fingerprints):
            self._confirm(f"owner of {site_id} see the fingerprint", fingerprints[site_id])
        self.operator.finish()

    def submit_task(self):
        self.operator.start(self.page.take("fl run start"))
        self.run = self.operator.expect(r"run (\S+) is in the queue")[1]
        self.operator.expect("waiting for approval")

    def approve_study(self):
        show = self.page.take("kubectl")
        approve = self.page.take("kubectl")
        for site_id, owner in self.owners.items():
            self.sites[site_id].pending_study()
            assert "class Heart(Task)" in owner.run(show)
            study = owner.expect(r"fl site study approve (\w+)")[1]
            owner.run(approve.replace("STUDY", study))

    def get_model(self):
        assert "accuracy" in self.operator.finish()
        self.operator.run(self.page.take("fl model download"))

    def add_values(self, site_id, text):
        """Append to an owner's chart values."""
        with (self.owners[site_id].home / f"invitation-{site_id}/fl-site.yaml").open("a") as file:
            file.write(text)

    def _confirm(self, question, fingerprint):
        assert self.operator.expect(f"{question} {FINGERPRINT}")[1] == fingerprint
        self.operator.answer("y")
