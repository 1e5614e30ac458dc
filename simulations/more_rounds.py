"""Adds rounds to a simulation, by turning its journal into that of a longer run that was interrupted.

The steps that only a run's end has are undone: the last evaluation, personalisation, and the frozen parameters in the
model files. The engine then resumes as usual. If the longer run would have had other rounds so far, it is refused.
"""

from __future__ import annotations

import inspect
import re
import shutil
from collections.abc import Sequence
from pathlib import Path

from fl.arrays import ArrayFile
from fl.errors import JournalError
from fl.journal import checkpoint, events, rewrite, spool
from fl.journal.best_round import best_round
from fl.journal.event_log import Journal, read
from fl.journal.state import Record, RunState
from fl.projects.script import Command
from fl.runfile import RunConfig
from fl.runfile.rules.evidence_rules import has_study_steps
from fl.system.files import Lock
from fl.system.text import counted
from fl.tasks.base import Task
from fl.tasks.interface.site import Site, use_site
from fl.tasks.user_code import outline
from fl.workflows import complete_model
from simulations import inputs
from simulations.engine.imports import local_modules, module_file

NEW_RUN_HINT = "use a new directory; run.initial_model can start that run from this one's model"


def recover(directory: Path) -> None:
    """Finish an extension during which the process was killed."""
    if rewrite.is_pending(directory):
        with Lock(directory / "lock"):
            rewrite.finish(directory)


def extend(
    directory: Path, config: RunConfig, inputs: inputs.Inputs, *, length_attribute: str, is_timed: bool
) -> list[str]:
    """Give a journal the number of rounds of ``config``, which is otherwise its own, and return warnings.

    Args:
        directory: The journal.
        config: The configuration of the longer run.
        inputs: The digests of the current code and data.
        length_attribute: The result of ``find_length_attribute``.
        is_timed: Whether time is simulated.

    Raises:
        JournalError: If the result would not be that of an uninterrupted run. The journal is then unchanged.
    """
    with Journal(directory) as journal:
        state = journal.state
        records = _without_ending(read(directory), state.planned_rounds)
        resumed = RunState.of(records)
        obstacle = _obstacle(config, resumed, length_attribute, is_timed=is_timed)
        if not obstacle and state.initialised and inputs.changes(directory) != []:
            obstacle = "its code or data is not the same as when it started"
        if obstacle:
            change = f"from {counted(state.planned_rounds, 'round')} to {config.run.rounds}"
            raise JournalError(f"cannot change the run in {directory} {change}: {obstacle}", hint=NEW_RUN_HINT)
        complete_model.install_pending(journal)
        checkpoint.verify(journal)
        with rewrite.staging(directory) as staged:
            for number in state.completed_models:
                _separate_base(journal, number, staged)
            rewrite.stage_rounds(directory, staged, records, config.run.rounds)
    return _about_best_model(directory, config, resumed)


def _obstacle(config: RunConfig, state: RunState, length_attribute: str, *, is_timed: bool) -> str:
    """Return why the journal's rounds are not the first ones of the longer run; empty if they are."""
    before = state.planned_rounds
    if config.run.rounds < before:
        return "rounds can only be added"
    if state.stopped:
        return "it has stopped early"
    if has_study_steps(config.evaluation):
        return "its model has been chosen, and a final test, a threshold or an external site describes that one"
    if config.privacy:
        return "[privacy] has divided the budget among the original rounds"
    if config.round.count_late:
        return "round.count_late would count updates that were still on their way when the run ended"
    if is_timed and config.round.deadline_s == "auto" and _has_stragglers(state):
        return "automatic deadlines would adapt to replies that were still missing when the run ended"
    rate_in = config.training.learning_rate_in
    started = [number for number, entry in state.rounds.items() if entry.opened]
    if any(rate_in(number, before) != rate_in(number, config.run.rounds) for number in started):
        return f"the {config.training.schedule} schedule would have given the earlier rounds other learning rates"
    if length_attribute:
        return f"the task reads {length_attribute}, so the earlier rounds may depend on their number"
    return ""


def find_length_attribute(task: Task, site: Site, search_path: Path | None) -> str:
    """Return an attribute through which a task's code may read the number of rounds; empty if it names none."""
    if isinstance(task, Command):
        return "total_epochs"  # the module gives it to a script's schedules
    classes = outline.custom_classes(task)
    if not classes:
        return ""
    from fl.tasks.trainer import lightning_module, loops
    from fl.tasks.trainer.loops.lightning import LightningLoop
    from fl.tasks.trainer.selection import trainer_of
    from fl.tasks.trainer.torch_trainer import TorchTrainer
    from fl.tasks.user_code import seeds

    roots = [member for cls in classes for member in vars(cls).values()]
    roots += [type(getattr(root, "__func__", root)) for root in roots]  # a loss may be an object
    model = None
    if isinstance(trainer_of(task), TorchTrainer):
        with use_site(site), seeds.unchanged():
            model = task.model()
        roots += [*map(type, model.modules()), *lightning_module.own_methods(model).values()]
    root = search_path or Path.cwd()
    names: set[object] = set()
    modules: set[str] = set()
    for function in filter(inspect.isfunction, [*roots, *outline.definitions(roots)]):
        if str(function.__module__).partition(".")[0] in outline.OWN_PACKAGES:
            continue
        names.update(function.__code__.co_consts)  # for getattr
        for name in outline.names_in(function.__code__):
            names.add(name)
            for module in (name, f"{function.__globals__.get('__package__')}.{name}"):  # imported in the function
                if module_file(root, module):
                    modules.add(module)
    for path in local_modules(root, modules, skipped=outline.OWN_PACKAGES).values():
        names.update(re.findall(r"\.(\w+)", path.read_text("utf-8", "replace")))
    attributes = ["num_rounds"]
    if loops.select(task, model) is LightningLoop and "trainer" in names:
        attributes += ["max_epochs", "estimated_stepping_batches"]
    return next((name for name in attributes if name in names), "")


def _without_ending(records: Sequence[Record], last_round: int) -> Sequence[Record]:
    for index, record in enumerate(records):
        if isinstance(record.event, events.RoundCommitted) and record.event.round == last_round:
            return records[: index + 1]
    return records


def _separate_base(journal: Journal, number: int, staged: Path) -> None:
    """Undo ``complete_model.complete`` for one round."""
    path = checkpoint.model_path(journal.directory, number)
    target = checkpoint.model_path(staged, number)
    target.parent.mkdir(parents=True)
    with ArrayFile(path) as model:
        header = {key: value for key, value in model.metadata.items() if key != complete_model.HEADER}
        _, digest = spool.spool(target, complete_model.trained_arrays(model) or {}, None, metadata=header)
    committed = journal.state.round(number).committed
    if committed is None or digest != committed.model_digest:
        raise JournalError(f"the trained parameters in {path} do not match the journal", hint=NEW_RUN_HINT)
    if number == journal.state.committed_rounds:
        shutil.copyfile(path, staged / complete_model.BASE_FILE)


def _about_best_model(directory: Path, config: RunConfig, state: RunState) -> list[str]:
    """Warn if the best model was deleted in favour of the last one, which the longer run does not evaluate."""
    evaluation = config.evaluation
    best = best_round(state, evaluation.best_by, directions=evaluation.directions)
    if not (config.journal.keep_best and best) or checkpoint.model_path(directory, best.round).exists():
        return []
    every = evaluation.sites_every if best.at == "sites" else evaluation.centre_every
    if not every or state.committed_rounds % every == 0:
        return []
    return [f"journal.keep_best cannot keep the model of round {best.round}, which the shorter run deleted"]


def _has_stragglers(state: RunState) -> bool:
    """Whether a site's reply to its latest round may be on its way. A resumed simulation never receives it."""
    stragglers: set[str] = set()
    for _, entry in sorted(state.rounds.items()):
        if entry.closed:
            stragglers.update(set(entry.closed.missing).difference(entry.late, entry.failed))
            stragglers.difference_update(entry.closed.survivors)
    return bool(stragglers)
