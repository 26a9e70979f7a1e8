# The public names of `quorate.testkit.checkers`. Type checkers read this list, and so does __init__.py at run time.

from .checks import check as check
from .histories.files import read as read
from .histories.recorded_client import RecordedClient as RecordedClient
from .histories.recorder import Recorder as Recorder
