"""The commands of the pages on policies, studies and the egress log work as shown."""

import shutil

import pytest

from edge.owner.approvals.policy_gaps import of_code
from fl.errors import NotNowError
from fl.policy.loader import Policy
from fl.protocol.operations import DescribeModel
from fl.system.network.ports import free_port
from tests.support import approvals, egress, owner_console, pages
from tests.support.sessions import READER, also_installed, steps

POLICY = "docs/how-to/set-a-policy.md"
TRIAL = f"{POLICY}#try-it-on-a-local-federation"
EGRESS = "docs/how-to/review-what-left-a-site.md"
APPROVALS = "docs/how-to/approve-studies.md"


def test_the_egress_log_is_reviewed_as_the_page_says(session):
    home = egress.make_home(session.directory / ".fedfleet/site")
    egress.send_private(home, 2)
    egress.refuse(home, run="heart-2")
    session.follow(EGRESS)
    assert len((session.directory / "egress.jsonl").read_text().splitlines()) == 4


def test_a_study_is_reviewed_and_signed_as_the_page_says(session):
    home = approvals.a_home(session.directory / ".fedfleet/site", pages.fences(APPROVALS, "toml")[0])
    shutil.copytree(pages.ROOT / "examples/own_task", session.directory, dirs_exist_ok=True)
    bundle = approvals.task_bundle({"flowers.py": (session.directory / "flowers.py").read_bytes()})
    first = DescribeModel().request(round=0, attempt=1, seed=1)
    request = approvals.a_request(first, {"name": "flowers:Flowers"}, tables={"secagg": {}}, bundle=bundle)
    with pytest.raises(NotNowError):
        approvals.ask(home, request, of_code(Policy.from_file(home.policy), request))
    session.follow(APPROVALS)


@pytest.mark.extended
@also_installed
def test_the_console_starts_as_the_page_says(session):
    home = approvals.a_home(session.directory / ".fedfleet/site", pages.fences(APPROVALS, "toml")[0])
    address = f"127.0.0.1:{free_port(reserve=True)}"
    home.site_file.write_text(f'{home.site_file.read_text()}\n[console]\naddress = "{address}"\n')
    session.follow("docs/how-to/use-the-owners-console.md")
    with owner_console.client(f"http://{address}") as http:
        assert "Sign out" in owner_console.sign_in(http, home).text
        assert http.get("/static/review.css").status_code == 200


@pytest.mark.extended
@also_installed
def test_a_policy_allows_what_the_page_says(session):
    _, policy, *_ = pages.fences(POLICY, "toml")
    home = session.directory / ".fedfleet/site"
    home.mkdir(parents=True)
    (home / "site.toml").write_text(pages.fences("docs/how-to/run-a-site.md", "toml")[0])
    (home / "policy.toml").write_text(session.prepare("fl site policy template"))
    session.copy("patients")
    session.names["/srv/data"], session.places["/srv/data"] = "examples/patients", f"{READER}/examples/patients"
    before = {
        "fl site policy check --at 2026-01-05T12:00:00": lambda: (home / "policy.toml").write_text(policy),
    }
    session.follow(POLICY, before=before, without=[command for command, _ in steps(TRIAL)])


@pytest.mark.extended
@pytest.mark.federation
@pytest.mark.timeout(600)
def test_an_owner_restricts_a_local_site_and_sees_what_left_it(session):
    home = ".fedfleet/sites/site-1"

    def require_secure_aggregation():
        policy = session.directory / home / "policy.toml"
        policy.write_text(
            policy.read_text().replace("# required = true" + " " * 32 + "# refuse unmasked", "required = true #")
        )
        run_file = session.directory / "examples/tabular/run.toml"
        run_file.write_text(f"secagg = false\n{run_file.read_text()}")

    session.follow(TRIAL, before={f"fl site policy check --home {home}": require_secure_aggregation})
    assert " plain " not in session.prepare(f"fl site log --home {home}")
