"""Inside a transaction, each operation takes part, is independent or is refused, as tests/support/transactions/operations/table.py says."""

import asyncio

import pytest

from tests.support.databases import postgresql
from tests.support.transactions.operations.table import Context
from tests.support.transactions.operations.world import cases_of, differences, observe_asyncio, observe_sync

__all__ = ["postgresql"]


@pytest.fixture
def url(postgresql):
    return postgresql.url(asyncio.run(postgresql.new_database()), "psycopg")


@pytest.mark.parametrize("context", [each if each is Context.BLOCK else pytest.param(each, marks=pytest.mark.full) for each in Context])
def test_the_asyncio_api_follows_the_table(tmp_path, url, context):
    cases = cases_of("asyncio", [context])

    assert [] == differences(cases, asyncio.run(observe_asyncio(tmp_path, url, cases)))


@pytest.mark.full
@pytest.mark.parametrize("context", Context)
def test_the_synchronous_api_follows_the_table(tmp_path, url, context):
    cases = cases_of("sync", [context])

    assert [] == differences(cases, observe_sync(tmp_path, url, cases))
