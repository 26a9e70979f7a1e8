"""The names that the programs of `Project.python` can use."""
# ruff: noqa: F401

import os
import signal

from django.db import connection, transaction

from quorate.django import client, coordinator, outbox, run_worker
from shop.actions import book, debit, hooks, import_time_lock, reserve
from shop.models import Entry, entries
from tests.support.waiting import wait_until


def die() -> None:
    os.kill(os.getpid(), signal.SIGKILL)
