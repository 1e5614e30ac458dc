from fl.analyses import Analysis as Analysis
from fl.client import Client as Client
from fl.data import data_warnings as data_warnings
from fl.errors import FLError as FLError
from fl.journal.event_log import load_state as load_state
from fl.journal.event_log import read
from fl.report.analysis import AnalysisResult as AnalysisResult
from fl.runfile import RunConfig as RunConfig
from fl.simulation import simulate as simulate
from fl.simulation import simulate_app as simulate_app
from fl.strategies import Strategy as Strategy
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
from fl.tasks.shards import divide as divide
from fl.tasks.shards import partition as partition

read_journal = read
__version__: str
