"""Locks and jobs on `quorate.django.backend`. This module is also its own URL configuration."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from unittest import skipIf

from django.db import connection, transaction
from django.http import HttpResponse
from django.test import SimpleTestCase, TestCase, TransactionTestCase, override_settings
from django.urls import path
from shop.actions import debit
from shop.models import Entry, entries

import quorate
from quorate.django import async_backend, backend, coordinator
from quorate.sync import BadRequest, Busy, Election, Lock, OncePerPeriod, Queue, ReadWriteLock, Semaphore
from quorate.testing import ClusterMixin
from tests.support.sync.threads import LONG_S

lock = Lock("declared", on=backend, ttl=LONG_S, timeout=0)


@OncePerPeriod("report", period="100w", timezone="UTC", on=backend)
def report():
    return "ran"


def append(request):
    with Lock("text", on=backend):
        Entry.objects.update(text=Entry.objects.get().text + "x")
    return HttpResponse(str(len(backend.contenders("lock", "text"))))


@transaction.non_atomic_requests
async def try_lock(request):
    try:
        async with quorate.Lock("declared", on=async_backend, timeout=0):
            return HttpResponse()
    except Busy:
        return HttpResponse(status=202)


urlpatterns = [path("append", append), path("try", try_lock)]


class Leaks:
    def test_a_test_inherits_neither_locks_nor_job_records(self):
        lock.acquire()
        assert ["ran", "done"] == [report(), report().reason]

    test_a_test_inherits_neither_locks_nor_job_records_again = test_a_test_inherits_neither_locks_nor_job_records


class LeaksInTestCase(Leaks, TestCase):
    def test_a_rollback_of_the_application_does_not_end_the_test(self):
        grant = lock.acquire()
        with transaction.atomic():
            transaction.set_rollback(True)
        assert [grant.token] == [each.token for each in backend.contenders("lock", "declared")]


class LeaksInTransactionTestCase(Leaks, TransactionTestCase):
    pass


class LeaksWithoutDatabase(Leaks, ClusterMixin, SimpleTestCase):
    pass


@override_settings(ROOT_URLCONF=__name__)
class Use(TransactionTestCase):
    def test_an_atomic_request_holds_its_lock_until_the_commit(self):
        self.addCleanup(connection.settings_dict.update, ATOMIC_REQUESTS=connection.settings_dict["ATOMIC_REQUESTS"])
        connection.settings_dict["ATOMIC_REQUESTS"] = True
        Entry.objects.create(text="")
        assert [b"1", b"1"] == [self.client.get("/append").content for _ in range(2)]
        assert (["xx"], []) == (entries(), backend.contenders("lock", "text"))

    @skipIf(connection.vendor == "sqlite" and not connection.settings_dict["TEST"]["NAME"], "the database is in memory")
    def test_concurrent_transactions_lose_no_update(self):
        def request(_):
            with closing(connection), transaction.atomic():
                append(None)

        Entry.objects.create(text="")
        with ThreadPoolExecutor(4) as threads:
            list(threads.map(request, range(20)))
        assert ["x" * 20] == entries()

    def test_the_write_guard_of_a_global_transaction_ignores_the_backend(self):
        with coordinator.begin(), lock, Semaphore("a", permits=2, on=backend):
            debit("ada")
        assert ["debit ada"] == entries()

    def test_an_asynchronous_view_and_a_thread_exclude_each_other(self):
        assert 200 == self.client.get("/try").status_code
        with lock:
            assert 202 == self.client.get("/try").status_code
        assert 200 == self.client.get("/try").status_code

    def test_an_asynchronous_view_can_take_a_lock_after_a_thread_has(self):
        with Lock("another", on=backend):
            pass
        assert 200 == self.client.get("/try").status_code

    def test_an_election_has_a_leader(self):
        election = Election("a", on=backend)
        assert election.campaign().token == next(election.observe()).token

    def test_what_needs_a_cluster_is_refused_on_every_database(self):
        self.assertRaisesRegex(BadRequest, "read-write", ReadWriteLock("a", on=backend).read().acquire)
        self.assertRaisesRegex(BadRequest, "requires a Quorate cluster", Queue, "a", on=backend)
