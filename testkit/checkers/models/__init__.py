"""Sequential models, which specify how each kind of object responds when operations run one at a time."""

from quorate.testkit.checkers.models.counter import Counter
from quorate.testkit.checkers.models.keyvalue.model import KeyValueModel
from quorate.testkit.checkers.models.lock import Lock
from quorate.testkit.checkers.models.model import Model
from quorate.testkit.checkers.models.queue import Queue
from quorate.testkit.checkers.models.register import CasRegister, Register
from quorate.testkit.checkers.models.semaphore import Semaphore

MODELS: dict[str, Model] = {
    model.name: model for model in (Register(), CasRegister(), KeyValueModel(), Lock(), Semaphore(), Counter(), Queue())
}
