"""Derives the ``[code]`` table of a script's run, and refuses the settings that a script cannot follow."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from fl.errors import ConfigError
from fl.projects import script
from fl.projects.section import CodeSection


def code_for(task: Mapping[str, Any], code: CodeSection | None) -> CodeSection | None:
    """Return a run's ``[code]``. A script always has one, with a copy of its command.

    Raises:
        ConfigError: If the command is invalid.
    """
    if not script.is_script(task["name"]):
        return code
    code = code or CodeSection()
    return script.ScriptCode(
        files=code.files,
        requirements=code.requirements,
        work_directory=code.work_directory,
        network=code.network,
        command=script.command_of(task),
    )


def check(config: Mapping[str, Any]) -> None:
    """Raise a ``ConfigError`` for a setting that a script cannot follow, given the fields of a ``RunConfig``."""
    if not script.is_script(config["task"]["name"]):
        return
    for key, cause, hint in _conflicts(config):
        raise ConfigError(f"a script does not support {key}, because {cause}", hint=hint, code="conflict")


def _conflicts(config: Mapping[str, Any]) -> Iterator[tuple[str, str, str]]:
    """Yield each unsupported setting, with the cause and the fix."""
    use_task = "leave it out, or write a Task"
    own_steps = "it takes the optimiser's steps itself"
    own_data = "it reads and splits the data itself"
    code = config["code"]
    training = config["training"]
    if (privacy := config["privacy"]) and privacy.protects != "site":
        cause = f"a site cannot bound a {privacy.protects}'s effect on the script's results"
        yield f'privacy.protects = "{privacy.protects}"', cause, 'protect the "site", or write a Task'
    if privacy and not config["run"].initial_model:
        hint = "save the script's untrained model as safetensors, and name that file there"
        yield "[privacy] without run.initial_model", "it builds its model after reading the data", hint
    if privacy and "work" in code.command.placeholders:
        yield "[privacy] with {work}", "that directory carries information between rounds", "leave one of them out"
    if config["personalisation"]:
        yield "[personalisation]", own_steps, use_task
    if config["strategy"]["name"] == "scaffold":
        yield "the strategy scaffold", own_steps, "use fedavg, fedprox, fedavgm or fedadam"
    if config["round"].work == "equal_time":
        yield 'round.work = "equal_time"', own_steps, use_task
    if privacy and (training.proximal_mu or config["strategy"]["name"] == "fedprox"):
        yield "FedProx with [privacy]", "a site could not report that it lacks a torch optimiser", use_task
    if training.class_weights:
        yield "training.class_weights", "it computes the loss itself", "pass the weights in task.arguments"
    if config["holdout"] and not config["holdout"].is_default:
        yield "[holdout]", own_data, "pass the fraction or the fold in task.arguments"
    if config["data"]:
        yield "[data]", own_data, "pass fixed statistics in task.arguments"
    if config["analysis"]:
        yield "[analysis]", "it trains in rounds", "leave the table out"
    if config["evaluation"].centre_every:
        yield "evaluation.centre_every", "it runs only at the sites", "leave it out"
    if config["run"].send_base:
        yield "run.send_base", "it loads its base model itself", "start from run.initial_model, or a file at the sites"
    if code.command.environment and code.requirements:
        yield "code.requirements with task.environment", "that environment is its owner's", "leave one of them out"
    if code.work_directory is False and "work" in code.command.placeholders:
        yield "code.work_directory = false", "its command has {work}", "leave one of them out"
