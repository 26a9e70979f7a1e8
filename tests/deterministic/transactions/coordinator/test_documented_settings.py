"""The settings on the pages about the HTTP API and about dtm are accepted."""

import tomllib

from quorate.transactions.node.dtm.service import DtmSettings
from quorate.transactions.node.settings import TransactionsSettings
from tests.support.documentation.pages import blocks, page

PAGE = "docs/reference/transactions-http-api.md"


def test_the_settings_of_the_page_are_accepted() -> None:
    sections = [tomllib.loads(block.body)["services"]["transactions"] for block in blocks(page(PAGE), "toml")]
    read = [TransactionsSettings(**section) for section in sections]

    assert [{"stock": "http://10.0.0.8:8080"}, {}] == [settings.services for settings in read]
    assert [(), ("quorate.example.com",)] == [settings.hosts for settings in read]


def test_the_settings_of_the_dtm_guide_are_accepted() -> None:
    [block] = blocks(page("docs/guides/transactions/dtm.md"), "toml")

    assert "dtm" == DtmSettings(**tomllib.loads(block.body)["services"]["dtm"]).user
