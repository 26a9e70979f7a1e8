"""Forks a node for each connection to a Unix socket. etcd's tests start hundreds of nodes, and importing is most of the cost of a start.

The client sends a line of JSON with a directory for the log and the node's settings, and receives the node's process ID. The node exits
when the connection closes, and the connection closes when the node exits.
"""

import gc
import json
import os
import pkgutil
import sys
from importlib import import_module
from pathlib import Path
from socketserver import ForkingMixIn, StreamRequestHandler, UnixStreamServer
from threading import Thread

from quorate.cluster.config.loading import load
from quorate.cluster.node.process.main import run
from quorate.cluster.node.services import settings_of_services

PRELOADED = ("cluster.config", "cluster.etcd", "cluster.kv", "cluster.node", "protocols", "transactions.node")
ANY_NODE = {"cluster": "c", "node": "n", "data": "d", "join": True, "peer": {"listen": "127.0.0.1:1"}, "client": {"listen": "127.0.0.1:2"}}
Config = type(load(None, ANY_NODE, settings_of_services()))  # Building this model takes longer than starting a node.


class NodeHandler(StreamRequestHandler):
    def handle(self) -> None:
        os.setsid()  # As in a local cluster, each node has its own session.
        request = json.loads(self.rfile.readline())
        with Path(request["directory"], "nodes.log").open("a") as log:
            os.dup2(log.fileno(), sys.stderr.fileno())
        self.wfile.write(b"%d\n" % os.getpid())
        Thread(target=self._exit_with_connection, daemon=True).start()
        run(Config(**request["settings"]))

    def _exit_with_connection(self) -> None:
        try:
            self.connection.recv(1)
        finally:  # A client that is killed can also reset the connection.
            os._exit(0)


class ForkServer(ForkingMixIn, UnixStreamServer):
    max_children = request_queue_size = 256
    parent_pid = os.getppid()

    def service_actions(self) -> None:
        super().service_actions()
        if os.getppid() != self.parent_pid:
            sys.exit("the test process has exited")


if __name__ == "__main__":
    for name in PRELOADED:
        package = import_module(f"quorate.{name}")
        for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            import_module(module.name)
    gc.freeze()
    ForkServer(sys.argv[1], NodeHandler).serve_forever()
