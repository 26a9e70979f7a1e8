"""Private local PostgreSQL and MariaDB servers, run from Debian's packages on their own ports.

A server is stopped, and its folder is removed, when the last process that uses it exits for any reason.
"""

import fcntl
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import uuid
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from sqlalchemy import text
from sqlalchemy.ext.asyncio import create_async_engine

from quorate.clock import monotonic, sleep_blocking
from quorate.cluster.local.ports import free_ports
from quorate.errors import Unavailable

KEEPER = Path(__file__).with_name("server_keeper.py")
USER = "nobody" if os.getuid() == 0 else ""
"""The operating system user that runs PostgreSQL and MariaDB when the current user is root, because neither can run as root. For any other
current user, this is an empty string.
"""
START_S_MAX = 180.0
"""A server can need over a minute to start on a busy machine. One that exits is reported at once."""
KEEPER_S = 1.0
"""How long to wait for server_keeper.py to begin shutting the server down. If the shutdown has not begun by then, other processes are still
using the server.
"""
REMOVAL_S_MAX = 60.0
"""How long to wait for the server's folder to be removed. A slow disk can need a second for each database, and the removal continues."""
POLL_S = 0.05


class NotInstalled(Unavailable):
    """The database server is not installed. The message says how to install it."""


class Server(ABC):
    """A database server process, with the settings that are needed to restart it."""

    kind: str
    package: str
    binary: str
    drivers: tuple[str, ...]
    killed_by = signal.SIGKILL
    system_user = USER
    """The operating system user that runs the server, or an empty string for the current user."""

    def __init__(self, folder: Path, port: int, *, is_synced: bool = False) -> None:
        """Describes a server without starting it.

        If `is_synced` is True, commits survive a machine crash, as in production. Otherwise they survive only a crash of the server
        process.
        """
        self.folder = folder
        self.port = port
        self.is_synced = is_synced

    def __repr__(self) -> str:
        return f"<{type(self).__name__} port={self.port}>"

    @classmethod
    @abstractmethod
    def program(cls, name: str) -> str | None:
        """Returns the path of one of the server's programs, or None if it is not installed."""

    @abstractmethod
    def _create(self) -> list[str]:
        """Returns the command that initializes an empty data directory."""

    @abstractmethod
    def _command(self) -> list[str]: ...

    @abstractmethod
    def _is_ready(self) -> bool: ...

    @abstractmethod
    def url(self, database: str, driver: str, user: str | None = None) -> str: ...

    def create(self) -> None:
        user, group, others = (self.system_user, "nogroup", ()) if self.system_user else (None, None, None)
        done = subprocess.run(
            self._create(),
            cwd=self.folder,
            capture_output=True,
            text=True,
            timeout=START_S_MAX,
            user=user,
            group=group,
            extra_groups=others,
        )
        if done.returncode:
            raise Unavailable(
                f"{self.binary} failed to initialize a data directory in {self.folder}: {(done.stdout + done.stderr).strip()[-500:]}"
            )

    def start(self) -> None:
        """Starts the server and waits until it accepts connections."""
        lock = str(self.folder / "users")
        keeper = subprocess.Popen(
            [sys.executable, "-S", str(KEEPER), lock, str(self.folder), self.system_user, str(self.killed_by.value), *self._command()],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            start_new_session=True,
        )
        deadline = monotonic() + START_S_MAX
        while not self._is_ready():
            if keeper.poll() is not None or monotonic() > deadline:
                log = self.folder / "log"
                raise Unavailable(f"{self.binary} failed to start: {log.read_text()[-2000:] if log.exists() else 'it wrote no log'}")
            sleep_blocking(POLL_S)

    def kill(self) -> None:
        """Kills the server without a clean shutdown and waits until it has exited. Data that is not on disk is lost."""
        pid = self._pid()
        os.kill(pid, self.killed_by)
        while Path(f"/proc/{pid}").exists():
            sleep_blocking(0.01)

    def pause(self) -> None:
        """Pauses all of the server's processes until `resume` is called."""
        self._signal(signal.SIGSTOP)

    def resume(self) -> None:
        self._signal(signal.SIGCONT)

    def _signal(self, number: signal.Signals) -> None:
        pid = self._pid()
        os.kill(pid, number)  # the parent comes first, so that it cannot start more children while they are being paused
        for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
            with suppress(ProcessLookupError):
                os.kill(int(child), number)

    def _pid(self) -> int:
        return int(self._pid_file().read_text().split()[0])

    @abstractmethod
    def _pid_file(self) -> Path: ...

    async def execute(self, *statements: str, database: str = "") -> None:
        """Executes the statements as the administrator, each in its own transaction."""
        engine = create_async_engine(self.url(database, self.drivers[0]), isolation_level="AUTOCOMMIT")
        async with engine.connect() as connection:
            for statement in statements:
                await connection.execute(text(statement))
        await engine.dispose()

    async def new_database(self) -> str:
        name = f"t{uuid.uuid4().hex[:12]}"
        await self.execute(f"CREATE DATABASE {name}")
        return name


class PostgreSQL(Server):
    kind = "postgresql"
    package = "postgresql"
    binary = "postgres"
    drivers = ("asyncpg", "psycopg")
    killed_by = signal.SIGQUIT  # stops all processes without a checkpoint; SIGKILL would leave children and shared memory behind
    prepared_count_max = 200

    @classmethod
    def program(cls, name: str) -> str | None:
        """Returns the path of a PostgreSQL program. Debian installs them outside PATH, in one folder per version."""
        folders = sorted(Path("/usr/lib/postgresql").glob("*/bin"), key=lambda path: int(path.parent.name.partition(".")[0]))
        return shutil.which(name, path=os.pathsep.join(map(str, reversed(folders)))) or shutil.which(name)

    def _create(self) -> list[str]:
        return [str(self.program("initdb")), "-D", "data", "-U", "admin", "--auth=trust", "--no-sync", "--encoding=UTF8", "--locale=C"]

    def _command(self) -> list[str]:
        settings = {
            "port": self.port,
            "listen_addresses": "127.0.0.1",
            "unix_socket_directories": "",
            "max_prepared_transactions": self.prepared_count_max,
            "max_connections": 500,
            "fsync": "on" if self.is_synced else "off",
        }
        return [str(self.program("postgres")), "-D", "data", *(f"--{name}={value}" for name, value in settings.items())]

    def _is_ready(self) -> bool:
        probe = [str(self.program("pg_isready")), "-q", "-h", "127.0.0.1", "-p", str(self.port)]
        return subprocess.run(probe, timeout=START_S_MAX).returncode == 0

    def _pid_file(self) -> Path:
        return self.folder / "data" / "postmaster.pid"

    def url(self, database: str, driver: str, user: str | None = None) -> str:
        return f"postgresql+{driver}://{user or 'admin'}:secret@127.0.0.1:{self.port}/{database or 'postgres'}"


class MariaDB(Server):
    kind = "mariadb"
    package = "mariadb-server-core mariadb-client-core"
    binary = "mariadbd"
    drivers = ("asyncmy", "aiomysql")

    @classmethod
    def program(cls, name: str) -> str | None:
        return shutil.which(name, path=f"{os.environ.get('PATH', '')}:/usr/sbin:/usr/local/sbin")

    def _folders(self) -> list[str]:
        """Returns the command-line options for the data and temporary directories.

        Each server needs its own temporary directory, because a starting MariaDB server deletes every temporary table in that directory,
        including those of other servers.
        """
        return [f"--datadir={self.folder}/data", f"--tmpdir={self.folder}"]

    def _create(self) -> list[str]:
        install = [str(self.program("mariadb-install-db")), "--no-defaults", *self._folders(), "--skip-test-db"]
        return [*install, "--auth-root-authentication-method=normal"]

    def _command(self) -> list[str]:
        (self.folder / "init.sql").write_text(
            "CREATE USER IF NOT EXISTS admin@'%' IDENTIFIED BY 'secret';\nGRANT ALL ON *.* TO admin@'%' WITH GRANT OPTION;\n"
        )
        return [
            str(self.program("mariadbd")),
            "--no-defaults",
            *self._folders(),
            f"--init-file={self.folder}/init.sql",
            f"--pid-file={self.folder}/pid",
            f"--socket={self.folder}/socket",
            f"--port={self.port}",
            "--bind-address=127.0.0.1",
            "--skip-name-resolve",  # otherwise the anonymous user of "localhost" takes precedence over all others
            "--max-connections=200",
            f"--innodb-flush-log-at-trx-commit={1 if self.is_synced else 2}",
            "--innodb-buffer-pool-size=64M",
        ]

    def _is_ready(self) -> bool:
        try:
            socket.create_connection(("127.0.0.1", self.port), timeout=5).close()
        except OSError:
            return False
        return True

    def _pid_file(self) -> Path:
        return self.folder / "pid"

    def url(self, database: str, driver: str, user: str | None = None) -> str:
        return f"mariadb+{driver}://{user or 'admin'}:secret@127.0.0.1:{self.port}/{database}"


KINDS: dict[str, type[Server]] = {"postgresql": PostgreSQL, "mariadb": MariaDB}


@contextmanager
def running(kind: type[Server], name: str = "", *, inside: Path | None = None, is_synced: bool = False) -> Iterator[Server]:
    """Yields a running server.

    Processes that pass the same `name` share one server. The first process starts the server, which stops shortly after the last process
    has finished. Without a name, the server is private to the caller. The data is stored in a new folder under the directory `inside`.

    Raises `NotInstalled` if the server is not installed, and `Unavailable` if it fails to start.
    """
    if kind.program(kind.binary) is None:
        raise NotInstalled(f"{kind.binary} is not installed; run apt-get install --no-install-recommends {kind.package}")
    folder = (inside or Path(tempfile.gettempdir())) / f"quorate-{kind.kind}-{name or uuid.uuid4().hex}"
    while True:
        folder.mkdir(mode=0o755, exist_ok=True)
        if kind.system_user:
            shutil.chown(folder, kind.system_user)
        users = (folder / "users").open("a")
        fcntl.flock(users, fcntl.LOCK_SH)  # blocks while the server is being stopped
        if (folder / "users").exists() and os.path.samestat(os.fstat(users.fileno()), (folder / "users").stat()):
            break
        users.close()
    with users, (folder / "starting").open("a") as starting:
        fcntl.flock(starting, fcntl.LOCK_EX)
        port = folder / "port"
        if port.exists():
            server = kind(folder, int(port.read_text()), is_synced=is_synced)
        else:
            server = kind(folder, free_ports(1, folder)[0], is_synced=is_synced)
            server.create()
            server.start()
            port.write_text(str(server.port))
        fcntl.flock(starting, fcntl.LOCK_UN)
        yield server
    _wait_for_keeper(folder)


def _wait_for_keeper(folder: Path) -> None:
    """Waits until the server has stopped and its folder is gone, unless other processes are still using the server.

    Without this wait, the folder would be left behind if all processes were killed at the end of a test run.
    """
    deadline, latest = monotonic() + KEEPER_S, monotonic() + REMOVAL_S_MAX
    while monotonic() < min(deadline, latest):
        sleep_blocking(POLL_S)
        try:
            with (folder / "users").open() as users:
                fcntl.flock(users, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:  # server_keeper.py is stopping the server
            deadline = monotonic() + KEEPER_S
        except FileNotFoundError:  # server_keeper.py is removing the folder
            if not folder.exists():
                return
            deadline = monotonic() + KEEPER_S
