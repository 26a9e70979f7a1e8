"""Storage errors. Each message names the file and the remedy.

QuorateError
└── StorageError
    ├── DamagedLog          a batch or segment is missing or corrupt, and a torn write cannot explain it
    ├── DamagedSnapshot     a snapshot file is corrupt
    ├── OutdatedDirectory   a peer has seen writes that the data directory no longer has
    ├── ClonedDirectory     another process runs on a copy of the data directory
    ├── DamagedBackup       a backup is incomplete or corrupt
    ├── DamagedDirectory    the identity, bootstrap or incarnation file cannot be read
    ├── LogFailed           a write or sync failed, and the log accepts no more writes until a restart
    ├── DirectoryInUse      another process holds the data directory
    ├── WrongDirectory      the data directory belongs to another cluster, engine or node
    └── NewerFormat         a file was written by a newer version
"""

from quorate.errors import QuorateError

REPLACE_ADVICE = (
    "If the other nodes have a leader, move the data directory away, start this node empty, and run `quorate member replace` for it. "
    "Otherwise, and for a single or embedded node, run `quorate recover DIR...` on the data directories. Never copy another node's files."
)


def without_advice(error: Exception) -> str:
    """Returns what an error says has happened, for a caller that has its own remedy."""
    return str(error).removesuffix(f". {REPLACE_ADVICE}")


class StorageError(QuorateError):
    """The data directory cannot be used."""


class DamagedLog(StorageError):
    """The log is damaged in a way that a crash cannot explain."""

    def __init__(self, path: str, offset: int, what: str) -> None:
        super().__init__(f"{path}: damaged at offset {offset}: {what}. {REPLACE_ADVICE}", path=path, offset=offset)
        self.path = path
        self.offset = offset


class DamagedSnapshot(StorageError):
    """A snapshot file is corrupt."""

    def __init__(self, path: str, what: str) -> None:
        super().__init__(f"{path}: damaged snapshot: {what}. {REPLACE_ADVICE}", path=path)
        self.path = path


class OutdatedDirectory(StorageError):
    """A peer has seen writes that the data directory no longer has."""

    def __init__(self, what: str) -> None:
        super().__init__(f"{what}. {REPLACE_ADVICE}")


class ClonedDirectory(StorageError):
    """Another process runs on a copy of the data directory."""

    def __init__(self, what: str) -> None:
        super().__init__(
            f"{what}, so this data directory is a copy and must not be used again. To add a node, give it a new name and an empty data "
            "directory, and run `quorate member add`. To take the other process's place, stop it, empty this directory, and run "
            "`quorate member replace`."
        )


class DamagedBackup(StorageError):
    """A backup is incomplete or corrupt."""

    def __init__(self, path: str, what: str) -> None:
        super().__init__(f"{path} is not a valid backup: {what}. Nothing was changed; use another backup.", path=path)


class DamagedDirectory(StorageError):
    """A file in the data directory cannot be read."""

    def __init__(self, path: str, what: str) -> None:
        super().__init__(f"{path}: {what}. {REPLACE_ADVICE}", path=path)
        self.path = path


class LogFailed(StorageError):
    """Writing or syncing the log failed. Nothing more is written or acknowledged until this process restarts."""

    definite = False

    def __init__(self, path: str, cause: BaseException) -> None:
        super().__init__(f"{path}: {cause}. The log has stopped; check the disk and restart the node.", path=path)
        self.path = path
        self.cause = cause


class DirectoryInUse(StorageError):
    """Another process has this data directory open."""


class WrongDirectory(StorageError):
    """This data directory belongs to another cluster, engine or node."""


class NewerFormat(StorageError):
    """The file was written by a newer version of Quorate."""

    def __init__(self, path: str, found: int, known: int) -> None:
        super().__init__(
            f"{path}: format version {found} is not supported; the latest supported version is {known}. Run the newer release, "
            "or start from an empty directory.",
            path=path,
            found=found,
            known=known,
        )
