"""The pages about transactions are true: their programs run as written, on a real cluster, PostgreSQL and MariaDB, and print what the
pages show."""

from pathlib import Path

import pytest

from quorate.cluster.local.ports import free_ports
from quorate.transactions import Coordinator
from tests.support.documentation.examples import EMBEDDED
from tests.support.documentation.pages import page
from tests.support.documentation.programs import play
from tests.support.documentation.tours import Tour
from tests.support.seeds import first_in_gate


@pytest.mark.full
@pytest.mark.parametrize("name", first_in_gate(EMBEDDED))
def test_a_program_without_a_server_prints_what_the_page_shows(name: str, tmp_path: Path) -> None:
    play(Tour(tmp_path), page(name))


async def test_a_database_unavailable_at_startup_causes_a_warning_in_the_application_log(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    [port] = free_ports(1, tmp_path)
    tx = Coordinator(data=tmp_path)
    tx.database("bank", f"postgresql://app@127.0.0.1:{port}/bank", mode="xa")
    async with tx:
        pass

    assert [("quorate", "WARNING")] == [(record.name, record.levelname) for record in caplog.records]
