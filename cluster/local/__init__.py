"""A cluster of real node processes on this machine: used by `quorate up`, the process tests and the scripts.

    with LocalCluster.create(tmp_path, settings={"timing": {"lease_ms": 200}}) as cluster:
        cluster.start()
        cluster.wait_ready()
        cluster.kill(cluster.wait_leader())       # kill -9
        ...                                       # connect(cluster.endpoints)

`create` chooses names, ports and a cluster id, and writes cluster.json and one configuration file per node; `open` loads them again.
Leaving the `with` block kills every node; the directory stays, for its logs, unless `destroy` is called. All calls block; an async test
calls the slow ones through `asyncio.to_thread`.

Names are imported on first use, because most commands only read cluster.json."""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
