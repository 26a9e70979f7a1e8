"""A synchronous durable saga calls children, a Flask service that joins, and an HTTP action."""

import asyncio

import pytest
import requests
from flask import Flask, request
from sqlalchemy import text

from quorate.sync import BadRequest, embedded
from quorate.sync.transactions import Coordinator, Refused, RolledBack, TransactionMiddleware
from tests.support.sync.wsgi import serving
from tests.support.transactions.services import new_stock, stock_of
from tests.support.waiting import PATIENCE_S


def test_the_work_of_children_in_other_services_follows_the_parent(tmp_path):
    url, app, ops, attempts = asyncio.run(new_stock(None, tmp_path, "stock")), Flask(__name__), [], []
    with embedded(tmp_path / "cluster") as client, serving(app) as address, requests.Session() as session:
        shop, warehouse = Coordinator(client, service="shop"), Coordinator(client, service="warehouse")
        app.wsgi_app = TransactionMiddleware(app.wsgi_app, coordinator=warehouse)
        session.trust_env = False
        http, dtm = shop.requests(session), f"http://{address}/dtm"
        notify = shop.http_action("notify", dtm, cancel=dtm, headers={"Tenant": "/a"})
        with pytest.raises(BadRequest, match="attempts"):
            shop.http_action("other", dtm, cancel=None, attempts=0)

        @warehouse.database("warehouse", url, mode="local").action
        def take(session, count):
            session.execute(text("UPDATE stock SET n = n - :count"), {"count": count})
            return count

        @take.cancel
        def put_back(session, count):
            session.execute(text("UPDATE stock SET n = n + :count"), {"count": count})

        app.add_url_rule("/<int:count>", "take", lambda count: [take(count)], methods=["POST"])
        app.add_url_rule("/dtm", "dtm", lambda: ops.append(request.args["op"] + request.headers["Tenant"]) or {}, methods=["POST"])

        @shop.action(calls_services=True, backoff=0.001)
        def order(count):
            attempts.append(taken := http.post(f"http://{address}/{count}", timeout=PATIENCE_S).json())
            if attempts.count(taken) == 1:
                raise ConnectionError("the response was lost")
            return taken[0]

        @shop.saga("part", version=1)
        def part(saga, count):
            return order(count)

        @shop.saga("checkout", version=1)
        def checkout(saga, is_refused):
            notify(None)
            counts = [*saga.gather(part.child(count) for count in (1, 2)), saga.call(part.child(3))]
            if is_refused:
                raise Refused("no such customer")
            return counts

        with shop, warehouse, shop.run_sagas():
            assert [1, 2, 3] == checkout.start("7", False).result(timeout=PATIENCE_S)
            with pytest.raises(RolledBack, match="no such customer"):
                checkout.start("8", True).result(timeout=PATIENCE_S)

    assert (4, ["action/a", "action/a", "compensate/a"]) == (asyncio.run(stock_of(url)), ops)
