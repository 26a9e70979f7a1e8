"""A participant with the barrier of dtm's Python SDK, on MariaDB. Usage: python -m tests.full.transactions.dtm_bank PORT DATABASE_PORT"""

import json
import socket
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, urlsplit

import pymysql
from dtmcli.barrier import BranchBarrier
from dtmcli.utils import DTMFailureError

SCHEMA = (
    "DROP DATABASE IF EXISTS dtm_barrier",
    "CREATE DATABASE dtm_barrier",
    "CREATE TABLE dtm_barrier.barrier (trans_type VARCHAR(45), gid VARCHAR(128), branch_id VARCHAR(128), op VARCHAR(45), "
    "barrier_id VARCHAR(45), reason VARCHAR(45), PRIMARY KEY (gid, branch_id, op, barrier_id))",
    "CREATE TABLE dtm_barrier.entries (gid VARCHAR(128), account VARCHAR(10), amount INT, held INT)",
)
EFFECTS = {"action": (1, 0), "compensate": (-1, 0), "try": (0, 1), "confirm": (1, -1), "cancel": (0, -1)}
"""The factors by which each call adds its amount to an account's balance, and to what is held for it."""


def connect(port: int) -> pymysql.Connection:
    return pymysql.connect(host="127.0.0.1", port=port, user="admin", password="secret", database="dtm_barrier")


def book(cursor, gid: str, op: str, account: str, amount: int) -> None:
    if account == "closed":
        raise DTMFailureError
    cursor.execute("INSERT INTO entries VALUES (%s, %s, %s, %s)", (gid, account, *(factor * amount for factor in EFFECTS[op])))


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


class Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        query, body = dict(parse_qsl(urlsplit(self.path).query)), self.rfile.read(int(self.headers.get("Content-Length", 0)))
        barrier = BranchBarrier(query["trans_type"], query["gid"], query["branch_id"], query["op"])
        try:
            with connect(int(sys.argv[2])) as connection, connection.cursor() as cursor:
                if barrier.op == "msg":
                    barrier.query_prepared(cursor)
                else:
                    barrier.call(cursor, lambda cursor: book(cursor, barrier.gid, barrier.op, **json.loads(body)))
            status = 200
        except (DTMFailureError, pymysql.OperationalError) as error:
            status = 409 if isinstance(error, DTMFailureError) else 500
        self.send_response(status)
        self.end_headers()

    def do_GET(self) -> None:
        self.do_POST()


if __name__ == "__main__":
    ThreadingHTTPServer.request_queue_size = 128
    ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
