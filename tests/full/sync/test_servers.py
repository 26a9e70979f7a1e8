"""Locks and queues under real WSGI servers and job queues. gunicorn and Celery are in test_framework_guides.py."""

import os
import signal
import socket
import subprocess
import sys
import sysconfig
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from urllib.request import urlopen

import dramatiq
import pytest
import redis
import rq
from dramatiq.brokers.redis import RedisBroker

from quorate.sync import Lock, Queue
from tests.support.paths import ROOT
from tests.support.ports import reserved_port
from tests.support.sync.programs import cluster, name, redis_server, site
from tests.support.waiting import PATIENCE_S, wait_until

__all__ = ["cluster", "name", "redis_server", "site"]

COUNT = 40
MODULES = Path("/usr/lib/apache2/modules")
MOD_WSGI = Path.home() / ".cache/quorate/mod-wsgi/mod_wsgi/server"
IMPORT_CALL = pytest.mark.parametrize("call", ["", "yes"], ids=["declared at import", "called at import"])


@pytest.fixture
def serve(tmp_path, cluster, site, name):
    """Returns a function that starts a server, in a directory that has the application as the module `app`."""
    (tmp_path / "app.py").write_text((ROOT / "tests/support/sync/served.py").read_text())
    site.on.put(name, "0")
    with ExitStack() as running:

        def serve(*command, call="yes"):
            environment = {**os.environ, "ENDPOINTS": cluster.endpoints, "NAME": name, "CALL_AT_IMPORT": call}
            process = running.enter_context(subprocess.Popen(command, cwd=tmp_path, env=environment, start_new_session=True))
            running.callback(os.killpg, process.pid, signal.SIGKILL)

        yield serve


def reports(site, name, count):
    for _ in range(count):
        with Queue(name, on=site.on).get(timeout=PATIENCE_S) as job:
            yield job.value.decode()


def check_increments(site, name):
    tokens, processes = zip(*map(str.split, reports(site, name, COUNT)), strict=True)
    assert (COUNT, COUNT) == (int(site.on.get(name).text), len(set(tokens)))
    return len(set(processes))


def send_requests(port):
    def is_listening():
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    wait_until(is_listening, "the server listens")
    with ThreadPoolExecutor(12) as threads:
        list(threads.map(lambda _: urlopen(f"http://127.0.0.1:{port}/", timeout=PATIENCE_S).close(), range(COUNT)))


@IMPORT_CALL
@pytest.mark.parametrize("options", ["", "--threads 2", "--max-requests 3 --min-worker-lifetime 0"])
def test_the_workers_of_uwsgi_exclude_each_other(serve, site, name, options, call, capfd):
    uwsgi, port = Path(sysconfig.get_path("scripts"), "pyuwsgi"), reserved_port()
    serve(uwsgi, *f"--http-socket 127.0.0.1:{port} --master --processes 4 --wsgi-file app.py {options}".split(), call=call)
    send_requests(port)
    assert check_increments(site, name) > 1
    assert bool(call) == ("before uWSGI forked" in capfd.readouterr().err)


@pytest.mark.parametrize("interpreter", ["%{GLOBAL}", "%{RESOURCE}"])
def test_the_processes_of_mod_wsgi_exclude_each_other(serve, site, name, tmp_path, interpreter):
    module = next(MOD_WSGI.glob("*.so"), None) or pytest.skip("mod_wsgi is not built; run `.ci/full sync`")
    port = reserved_port()
    (tmp_path / "httpd.conf").write_text(f"""
        LoadModule mpm_prefork_module {MODULES}/mod_mpm_prefork.so
        LoadModule authz_core_module {MODULES}/mod_authz_core.so
        LoadModule wsgi_module {module}
        WSGIPythonHome {sys.prefix}
        ServerName localhost
        Listen 127.0.0.1:{port}
        PidFile httpd.pid
        ErrorLog /dev/stderr
        WSGIRestrictEmbedded On
        WSGISocketPrefix {tmp_path}/s
        WSGIDaemonProcess app processes=3 threads=2 user=nobody group=nogroup home={tmp_path}
        WSGIProcessGroup app
        WSGIApplicationGroup {interpreter}
        WSGIScriptAlias / {tmp_path}/app.py
    """)
    # mod_wsgi refuses to run as root. In a user namespace, it has another name but can still read this checkout.
    serve("unshare", "--map-user=nobody", "--map-group=nogroup", "/usr/sbin/apache2", "-d", tmp_path, "-f", "httpd.conf", "-DFOREGROUND")
    send_requests(port)
    assert check_increments(site, name) > 1


def test_the_workers_of_granian_exclude_each_other(serve, site, name):
    port = reserved_port()
    serve(sys.executable, *f"-m granian --interface wsgi --workers 3 --blocking-threads 2 --port {port} app:application".split())
    send_requests(port)
    check_increments(site, name)


def test_the_jobs_of_rq_exclude_each_other_and_keep_their_time_limit(serve, site, name, redis_server):
    worker = f"import app, redis, rq; rq.Worker([{name!r}], connection=redis.Redis('127.0.0.1', {redis_server.port})).work()"
    for _ in range(3):
        serve(sys.executable, "-c", worker)
    with redis.Redis("127.0.0.1", redis_server.port) as connection:
        jobs = rq.Queue(name, connection=connection)
        for _ in range(COUNT):
            jobs.enqueue("app.increment")
        assert COUNT == check_increments(site, name)
        with Lock(name, on=site.on):
            jobs.enqueue("app.wait_for_lock", job_timeout=1)
            assert ["JobTimeoutException"] == list(reports(site, name, 1))


def test_the_actors_of_dramatiq_exclude_each_other_and_keep_their_time_limit(serve, site, name, redis_server, tmp_path):
    (tmp_path / "actors.py").write_text(
        "import app, dramatiq.brokers.redis\n"
        f"dramatiq.set_broker(dramatiq.brokers.redis.RedisBroker(host='127.0.0.1', port={redis_server.port}))\n"
        "dramatiq.actor(app.increment)\n"
        "dramatiq.actor(app.wait_for_lock, time_limit=1000)\n"
    )
    serve(sys.executable, "-m", "dramatiq", "actors", "--processes=2", "--threads=2")
    broker = RedisBroker(host="127.0.0.1", port=redis_server.port)
    for _ in range(COUNT):
        broker.enqueue(dramatiq.Message("default", "increment", (), {}, {}))
    check_increments(site, name)
    with Lock(name, on=site.on):
        broker.enqueue(dramatiq.Message("default", "wait_for_lock", (), {}, {}))
        assert ["TimeLimitExceeded"] == list(reports(site, name, 1))
        wait_until(lambda: 1 == len(site.tokens(name)), "the interrupted waiter leaves the queue")
