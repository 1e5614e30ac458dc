"""The fedfleet library, used by the server, the sites and users' programs.

The names in ``__all__`` are the public API (docs/reference/python-api.md). Each is imported on first use, so that
``import fl`` stays fast. ARCHITECTURE.md describes the packages.
"""

from fl.system import user_packages  # noqa: F401  # records sys.path

__version__ = "0.6.0"

# Keep __init__.pyi, which type checkers read, in step with this table.
_EXPORTS = {
    "Analysis": "fl.analyses",
    "AnalysisResult": "fl.report.analysis",
    "Client": "fl.client",
    "DeployedRun": "fl.client",
    "Digits": "fl.tasks.builtin.digits",
    "Exported": "fl.tasks.export.export_file",
    "FLError": "fl.errors",
    "Federation": "fl.client",
    "Images": "fl.tasks.builtin.images",
    "Input": "fl.tasks",
    "Outcome": "fl.simulation",
    "Predictor": "fl.predict",
    "RunConfig": "fl.runfile",
    "Scenario": "fl.simulation",
    "ServingModule": "fl.tasks",
    "SimulatedRun": "fl.simulation",
    "Site": "fl.tasks",
    "SiteState": "fl.tasks",
    "Strategy": "fl.strategies",
    "Survey": "fl.tasks.data.survey",
    "Tabular": "fl.tasks.builtin.tabular",
    "Task": "fl.tasks",
    "Text": "fl.tasks.builtin.text",
    "TrainingConfig": "fl.tasks",
    "compare_baselines": "fl.simulation",
    "connect": "fl.client",
    "current_site": "fl.tasks",
    "data_warnings": "fl.data",
    "divide": "fl.tasks.shards",
    "load_model": "fl.tasks",
    "load_state": "fl.journal.event_log",
    "partition": "fl.tasks.shards",
    "read_journal": "fl.journal.event_log:read",
    "report_progress": "fl.system.current_task.task_progress",
    "simulate": "fl.simulation",
    "simulate_app": "fl.simulation",
}
__all__ = list(_EXPORTS)


def __getattr__(name: str) -> object:
    if name in ("predict", "tasks"):  # so that fl.predict.load works after import fl
        return __import__(f"fl.{name}", fromlist=["__name__"])
    if name not in _EXPORTS:
        raise AttributeError(f"module 'fl' has no attribute {name!r}")
    module, _, attribute = _EXPORTS[name].partition(":")
    return getattr(__import__(module, fromlist=[attribute or name]), attribute or name)
