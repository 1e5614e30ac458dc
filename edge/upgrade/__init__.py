"""Upgrades a site's state directory from any earlier release. No other code of a site knows their formats.

===================  ===========  ========================================================================
module               stored by    change
===================  ===========  ========================================================================
``replies``          up to 0.5.0  refuses to start with a reply that was to go through SuperLink
``policy``           up to 0.5.0  notices a lost file, and makes approvals wait that lay dormant
``public_seeds``     up to 0.5.0  lists the runs of custom code that have begun, so that they keep their seeds
``approvals``        up to 0.4.0  derives what each approval covers, and stores that beside the decision
``pending_studies``  up to 0.4.0  records what the review of each undecided study showed
``console_tokens``   up to 0.5.0  gives each token of the console an expiry
``run_state``        0.1.0        renames rounding errors and private answers into ``site-state/``
===================  ===========  ========================================================================

``preview`` lists their effects beforehand. Other unsent replies need no step. The link withholds each that has
no permit: the results of releases up to 0.4.0, and the errors of those up to 0.5.0. It sends a refusal, after which the
run asks again.

The directory has no version number. Each step recognises its work from the files, and each file operation is atomic.
So a killed upgrade continues, and so does one after the site has gone back to an earlier release in between.

Release 0.5.0 opens the result, except for the console's users. Going back cannot undo a decision. No step writes a
decision, a signed file, a ledger or the egress log. Files are only added or renamed, except as the modules state.

The steps run under the site's lock, and are imported only if they have work, because they import Flower and the tasks.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
from collections.abc import Callable, Iterator

from edge.home import Home
from edge.upgrade import console_tokens, remains, replies
from fl.errors import BusyError, FLError, ProcessError
from fl.system.files import Lock
from fl.system.files.file_errors import writing
from fl.system.handles import open_descriptor
from fl.system.processes.supervision import python

Say = Callable[[str], None]

_NOT_UPGRADED = "the approvals of an earlier release are not upgraded"


def run(home: Home, say: Say) -> None:
    """Perform all steps but ``replies``. The caller holds the site's lock.

    An invalid file of the owner or a full disk postpones a step, because the site must still report that fault.

    Raises:
        StorageError: If the step ``policy`` fails, without which the site could allow more than before.
    """
    _upgrade_policy(home, say)
    console_tokens.upgrade(home, say)
    if remains.has_run_state(home):
        from edge.upgrade import run_state

        try:
            run_state.upgrade(home, say)
        except FLError as err:
            say(f"the stored state of runs is not upgraded: {err.message}; correct that, and restart the site")
    if remains.has_studies(home):
        try:
            _upgrade_studies(home, say)
        except FLError as err:
            say(f"{_NOT_UPGRADED}, so their studies wait: {err.message}; correct that, and restart the site")


@contextlib.contextmanager
def lock_upgraded(home: Home, say: Say) -> Iterator[Lock]:
    """Hold the site's lock for ``fl site run``, and upgrade first.

    Raises:
        BusyError: If another process is running this site.
        ConfigError: If the outbox has a reply that this release cannot send.
        ProcessError: If the upgrade fails.
        StorageError: If the state directory cannot be written.
    """
    with contextlib.ExitStack() as stack:
        with _turn(home):
            lock = stack.enter_context(Lock(home.lock, hint="another process runs this site"))
            replies.check(home)  # first, so that a refused start changes nothing
            _run_in_child(home, lock, say)
        yield lock


@contextlib.contextmanager
def _turn(home: Home) -> Iterator[None]:
    """Wait for another upgrade, so that a starting site does not take an owner's command for a running site."""
    with writing(home.path), open_descriptor(home.path, os.O_RDONLY | os.O_DIRECTORY, lock=True):
        yield


def _run_in_child(home: Home, lock: Lock, say: Say) -> None:
    """Call ``run`` in a child process, so that the supervisor does not keep its imports."""
    console_tokens.upgrade(home, say)  # this step imports too little to need the child
    if not (remains.has_unrecorded_policy(home) or remains.has_run_state(home) or remains.has_studies(home)):
        return
    # The child shares the lock, so that no site starts while it outlives a killed supervisor.
    argv = python("edge.upgrade", str(home.path))
    child = subprocess.run(argv, pass_fds=[lock.fileno()], capture_output=True, text=True, check=False)
    for line in child.stdout.splitlines():
        say(line)
    if child.returncode:
        cause = child.stderr.strip().rpartition("\n")[2] or f"exit status {child.returncode}"
        raise ProcessError(f"cannot upgrade {home.path}: {cause}", hint="correct that, and start the site again")


def before_command(home: Home, say: Say) -> None:
    """Upgrade the approvals for an owner's command, or say why that is impossible. A revocation must still work."""
    console_tokens.upgrade(home, say)
    if remains.has_unrecorded_policy(home) and (obstacle := _try_upgrading_policy(home, say)):
        say(f"the site is not upgraded, so approvals that are shown as valid may need confirming: {obstacle}")
    if not remains.has_studies(home):
        return
    obstacle = _try_upgrading_studies(home, say)
    if not obstacle:
        return
    from edge.upgrade import approvals

    if approvals.without_coverage(home):
        say(f"{_NOT_UPGRADED}, so some may need confirming although they are shown as approved: {obstacle}")


def _try_upgrading_policy(home: Home, say: Say) -> str:
    """Needs no site's lock. The step must precede a new approval, which it would otherwise take for a dormant one."""
    if home.path.stat().st_uid != os.geteuid():
        return f"{home.path} belongs to another account; run this command as the site's account"
    try:
        with _turn(home):
            _upgrade_policy(home, say)
    except FLError as err:
        return f"{err.message}; correct that, and repeat this command"
    return ""


def _upgrade_policy(home: Home, say: Say) -> None:
    if remains.has_unrecorded_policy(home):
        from edge.upgrade import policy, public_seeds

        public_seeds.run(home, say)  # first, because the policy's record marks both steps as done
        policy.run(home, say)


def _try_upgrading_studies(home: Home, say: Say) -> str:
    """Return the obstacle with its remedy, if there is one."""
    if home.approvals.stat().st_uid != os.geteuid():  # the site could not replace another account's files
        return f"{home.approvals} belongs to another account; run this command as the site's account"
    try:
        with _turn(home), Lock(home.lock):
            _upgrade_studies(home, say)
    except BusyError:
        return "the site is running; restart it with this release"
    except FLError as err:
        return f"{err.message}; correct that, and repeat this command"
    return ""


def _upgrade_studies(home: Home, say: Say) -> None:
    from edge.owner import datasets
    from edge.owner.approvals import dataset_identity
    from edge.upgrade import approvals, pending_studies
    from fl.policy.loader import Policy

    # An invalid file must raise here. Later it would only hide evidence, and the result would be stored.
    rules = Policy.from_file(home.policy)
    home.site()
    datasets.declared(home)
    dataset_identity.observe(home)  # first, because the steps name each dataset by its random id in that history
    approvals.upgrade(home, rules, say)
    pending_studies.upgrade(home, rules)
