"""The section on how custom code is run: its isolation, a script's command, and a work directory."""

from __future__ import annotations

import contextlib
import shlex
from collections.abc import Iterator, Mapping

from edge.owner.approvals import isolation
from edge.owner.approvals.quoting import quote
from edge.owner.approvals.review.model import Listing, Section, Statement, warning
from edge.site_file import SiteFile
from fl.errors import ConfigError
from fl.flower import app_settings, signing
from fl.policy.loader import Policy
from fl.projects import manifest, script

_PLACEHOLDERS = {
    "data": "the folder with this dataset's files",
    "work": "the folder in which the script keeps files during the run",
    "site": "this site's name",
    "epochs": "the number of passes over the data in the whole run, which each run chooses",
}
_INITIAL_MODEL = (
    "Unless a run brings its own initial model, it starts from the mean of the models that the script has built at "
    "the sites. An unmasked run sends this site's own. Check that the script computes none of its values, such as "
    "means, from the data."
)
_POOLED = (
    "Before the training, the site sends statistics of the arrays that the script passes to pooled: counts, sums, sums "
    "of squares and histograms, and the names of columns and classes if all sites have the same. They are queries, so "
    "the policy's minimum counts apply, and the egress log lists them. The resulting means, quantiles and counts of "
    "all sites are stored in the model. The site cannot verify that the script names each row's patient."
)


def sections(
    files: Mapping[str, bytes], site: SiteFile, policy: Policy, *, is_app: bool, trains: bool = True
) -> list[Section]:
    """Return the section for a bundle. The site refuses a bundle that is invalid."""
    statements = [Statement(isolation.describe(site, policy), "Isolation")]
    listings = []
    with contextlib.suppress(ConfigError, ValueError, LookupError, TypeError, AttributeError):
        project = None if is_app else manifest.of_files(files)
        if project and project.script:
            command = script.command_of(project.script)
            statements += _about_script(command, site)
            if trains:
                statements.append(warning(_INITIAL_MODEL))
            if trains and script.calls_pooled(files):
                statements.append(Statement(_POOLED, "Pooled values"))
            listings.append(Listing("Command", _command_lines(project.script["name"], command)))
        asks_for_work = app_settings.work_directory(signing.project_of(files)) if is_app else False
        if asks_for_work or (project and project.work_directory):
            statements.append(_about_work_directory(site))
    return [Section("execution", "How the code is run", statements, listings)]


def _about_script(command: script.Command, site: SiteFile) -> Iterator[Statement]:
    yield Statement("The code is a script. A different command needs a new approval.")
    for placeholder in sorted(command.placeholders):
        yield Statement(f"In the command, {{{placeholder}}} stands for {_PLACEHOLDERS[placeholder]}.")
    environment = "that of this site's tasks"
    if name := command.environment:
        interpreter = site.environments.get(name, "not in site.toml, so only a task image can supply it")
        environment = f"{quote(name)}: {interpreter}"
    yield Statement(environment, "Environment")
    yield warning(
        "The script states its number of examples. This site applies its minimum counts to that number, and cannot "
        "verify it."
    )


def _command_lines(name: str, command: script.Command) -> list[str]:
    variables = [f"{variable}={shlex.quote(value)}" for variable, value in command.variables.items()]
    program = "torchrun" if command.torchrun else "python"
    return [*variables, shlex.join([program, script.file_of(name), *command.arguments])]


def _about_work_directory(site: SiteFile) -> Statement:
    if not site.work_mib:
        return warning("The code needs a work directory. This site refuses it until work_mib is set in site.toml.")
    return Statement(
        f"The code keeps up to {site.work_mib:,} MiB of files here for each run, which may contain records. They are "
        "deleted when the run ends, the data changes, or the owner withdraws access.",
        "Work directory",
    )
