from fl import predict as predict
from fl import tasks as tasks
from fl.analyses import Analysis as Analysis
from fl.client import Client as Client
from fl.client import DeployedRun as DeployedRun
from fl.client import Federation as Federation
from fl.client import connect as connect
from fl.data import data_warnings as data_warnings
from fl.errors import FLError as FLError
from fl.journal.event_log import load_state as load_state
from fl.journal.event_log import read
from fl.predict import Predictor as Predictor
from fl.report.analysis import AnalysisResult as AnalysisResult
from fl.runfile import RunConfig as RunConfig
from fl.simulation import Outcome as Outcome
from fl.simulation import Scenario as Scenario
from fl.simulation import SimulatedRun as SimulatedRun
from fl.simulation import compare_baselines as compare_baselines
from fl.simulation import simulate as simulate
from fl.simulation import simulate_app as simulate_app
from fl.strategies import Strategy as Strategy
from fl.system.current_task.task_progress import report_progress as report_progress
from fl.tasks import Input as Input
from fl.tasks import ServingModule as ServingModule
from fl.tasks import Site as Site
from fl.tasks import SiteState as SiteState
from fl.tasks import Task as Task
from fl.tasks import TrainingConfig as TrainingConfig
from fl.tasks import current_site as current_site
from fl.tasks import load_model as load_model
from fl.tasks.builtin.digits import Digits as Digits
from fl.tasks.builtin.images import Images as Images
from fl.tasks.builtin.tabular import Tabular as Tabular
from fl.tasks.builtin.text import Text as Text
from fl.tasks.data.survey import Survey as Survey
from fl.tasks.export.export_file import Exported as Exported
from fl.tasks.shards import divide as divide
from fl.tasks.shards import partition as partition

read_journal = read
__version__: str
