# The public names of `quorate.django`. Type checkers read this list, and so does __init__.py at run time.

from quorate.django.actions import action as action
from quorate.django.http import TransactionMiddleware as TransactionMiddleware, client_host as client_host, rate_limit as rate_limit
from quorate.django.locks import async_backend as async_backend, backend as backend
from quorate.django.messages import Outbox as Outbox, is_first_delivery as is_first_delivery, outbox as outbox
from quorate.django.project import client as client, coordinator as coordinator
from quorate.django.worker import run_worker as run_worker
from quorate.transactions import WriteOutsideAction as WriteOutsideAction, allow_writes as allow_writes
from quorate.sync.transactions import detached as detached
