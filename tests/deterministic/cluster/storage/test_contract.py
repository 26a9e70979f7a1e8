"""The journal passes the contract of Storage, on real files and on faulty ones that lose unsynced data."""

from pathlib import Path

import pytest

from quorate.cluster.storage.files import RealFiles
from tests.contracts.storage import StorageContract, StorageWorld
from tests.support.cluster.storage.world import JournalWorld


class TestJournalOnRealFiles(StorageContract):
    @pytest.fixture
    def world(self, tmp_path: Path) -> StorageWorld:
        return JournalWorld(str(tmp_path), RealFiles())


class TestJournalThatCrashes(StorageContract):
    @pytest.fixture
    def world(self, tmp_path: Path) -> StorageWorld:
        return JournalWorld(str(tmp_path))
