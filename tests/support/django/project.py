"""Runs the Django project in `site` in subprocesses, because Django's settings belong to a whole process."""

import asyncio
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from textwrap import dedent
from typing import Any

import pytest
from sqlalchemy import Engine, NullPool, create_engine, text

from tests.support.paths import ROOT
from tests.support.waiting import PATIENCE_S, wait_until

SITE = Path(__file__).with_name("site")
KINDS = ("postgresql", "mariadb", "sqlite")
COMMAND_S_MAX = 4 * PATIENCE_S


class Project:
    """The project with a database of its own. Tests change `settings` before they run a command."""

    def __init__(self, kind: str, folder: Path, request: pytest.FixtureRequest) -> None:
        self.kind, self.folder = kind, folder
        self.environment: dict[str, str] = {}
        if kind == "sqlite":
            self.database: dict[str, Any] = {"ENGINE": "django.db.backends.sqlite3", "NAME": str(folder / "shop.db")}
            self.url, self.async_url = (f"sqlite{driver}:///{folder}/shop.db" for driver in ("", "+aiosqlite"))
        else:
            server = self.server = request.getfixturevalue(kind)
            name = asyncio.run(server.new_database())
            engine = "django.db.backends." + ("postgresql" if kind == "postgresql" else "mysql")
            self.database = {
                "ENGINE": engine,
                "NAME": name,
                "USER": "admin",
                "PASSWORD": "secret",
                "HOST": "127.0.0.1",
                "PORT": server.port,
            }
            self.url, self.async_url = (
                server.url(name, "psycopg" if kind == "postgresql" else "pymysql"),
                server.url(name, server.drivers[0]),
            )
        self.quorate: dict[str, Any] = {
            "SERVICE": "shop",
            "DATABASES": {"default": {"NAME": "shop"}},
            "OUTBOX": {"PUBLISHER": "shop.publishing.record"},
        }
        self.settings: dict[str, Any] = {"DATABASES": {"default": self.database}, "QUORATE": self.quorate}

    def add_sagas(self) -> None:
        """Installs the app that declares durable sagas."""
        self.settings["INSTALLED_APPS"] = ["django.contrib.sessions", "shop", "orders", "quorate.django"]
        self.quorate.update(OUTBOX={"PUBLISHER": "orders.actions.publish"})

    @property
    def engine(self) -> Engine:
        return create_engine(self.url, poolclass=NullPool)

    def sql(self, *statements: str) -> list[tuple[Any, ...]]:
        """Runs statements outside Django, and returns the rows of the last one."""
        with self.engine.begin() as connection:
            results = [connection.execute(text(statement)) for statement in statements]
            return [tuple(row) for row in results[-1]] if results[-1].returns_rows else []

    def _options(self) -> dict[str, Any]:
        path = os.pathsep.join(map(str, [SITE, ROOT, *filter(None, [os.environ.get("PYTHONPATH")])]))
        own = {"PYTHONPATH": path, "DJANGO_SETTINGS_MODULE": "settings", "SITE_SETTINGS": json.dumps(self.settings)}
        return {"cwd": self.folder, "env": {**os.environ, **own, **self.environment}, "text": True, "stderr": subprocess.STDOUT}

    def manage(self, *words: str, code: int = 0) -> str:
        """Runs a management command, checks its exit code, and returns its output."""
        return self.run("django", *words, code=code)

    def run(self, module: str, *words: str, code: int = 0) -> str:
        done = subprocess.run([sys.executable, "-m", module, *words], stdout=subprocess.PIPE, timeout=COMMAND_S_MAX, **self._options())
        assert code == done.returncode, done.stdout
        return done.stdout

    def python(self, source: str, *, code: int = 0) -> str:
        """Runs a program after `django.setup()`. It can use the names of `shop.everything`."""
        program = f"from shop.everything import *\n{dedent(source)}"
        return self.manage("shell", "-v", "0", "-c", f"exec({program!r}, {{}})", code=code)

    @contextmanager
    def worker(self) -> Iterator[subprocess.Popen[str]]:
        """Runs `quorate_worker`. Its output goes to `worker.log`."""
        log = self.folder / "worker.log"
        with log.open("w") as output:
            command = [sys.executable, "-m", "django", "quorate_worker"]
            with subprocess.Popen(command, stdout=output, **self._options()) as process:
                try:
                    wait_until(lambda: "has started" in log.read_text() or process.poll() is not None, "the worker starts")
                    assert process.poll() is None
                    yield process
                finally:
                    process.kill()
                    print(log.read_text())


@pytest.fixture(params=KINDS)
def project(request: pytest.FixtureRequest, tmp_path: Path) -> Project:
    return Project(request.param, tmp_path, request)


def only(*kinds: object) -> pytest.MarkDecorator:
    """Restricts a test that uses the `project` fixture to some databases."""
    return pytest.mark.parametrize("project", kinds, indirect=True)
