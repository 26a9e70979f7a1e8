"""The page, the table and the document: all figures, all verdicts, all reasons, and no external resources."""

import json
import re
from html import unescape
from xml.etree import ElementTree

import pytest

from quorate.testkit.comparison.claims import ClaimGroup, evaluate, grouped
from quorate.testkit.comparison.measurements import of
from quorate.testkit.comparison.page import render
from quorate.testkit.comparison.results import PAXOS, SECTIONS, TEXTBOOK, Claim, Results, Verdict
from quorate.testkit.comparison.serialization import results_to_json
from quorate.testkit.comparison.table import text
from tests.support.testkit.comparison.made import ENGINES, results

EVIL = '"><script>document.title = "owned"</script>'


def drawings(page: str) -> list[ElementTree.Element]:
    """Every drawing, parsed: it is well-formed."""
    return [ElementTree.fromstring(drawn) for drawn in re.findall(r"<svg.*?</svg>", page, re.DOTALL)]


def texts(drawing: ElementTree.Element) -> list[str]:
    return [each.text or "" for each in drawing.iter("{http://www.w3.org/2000/svg}text")]


def test_every_section_every_claim_and_every_engine_is_on_the_page() -> None:
    made = results()
    page = render(made)
    claims, unmeasured = evaluate(made)

    assert all(f"<h2>{section.title}</h2>" in page for section in SECTIONS)
    assert len(claims) == page.count('<li><span class="badge')
    assert all(f'<th scope="col" class="number">{engine}</th>' in page for engine in ENGINES)
    assert [] == unmeasured
    assert "Everything that this page can show was measured." in page


def test_the_text_and_the_page_begin_with_one_verdict_for_each_claim() -> None:
    made = results(("raft", "zab"))
    groups = grouped(evaluate(made)[0])
    heading, *summary = "\n".join(text(made, 1_000)).partition("\n\n")[0].splitlines()
    first_section = unescape(render(made).partition("</section>")[0])

    assert heading.startswith("Claims: ")
    assert [f"  {group.verdict.upper():11}  {group.note} ({group.tally})" for group in groups] == summary
    assert [(group.verdict, group.note) for group in groups] == re.findall(r">([a-z ]+)</span></td><td>(.*?)</td>", first_section)


@pytest.mark.parametrize(
    ("verdicts", "expected"),
    [("confirmed,refuted", "mixed"), ("refuted,not decided", "refuted"), ("confirmed", "confirmed"), ("not decided", "not decided")],
)
def test_a_claim_is_mixed_only_if_its_conditions_disagree(verdicts: str, expected: str) -> None:
    assert expected == ClaimGroup("", [Claim("", "", Verdict(each), "") for each in verdicts.split(",")]).verdict


def test_every_drawing_is_well_formed_and_names_its_engines() -> None:
    drawn = drawings(render(results()))
    bars = [drawing for drawing in drawn if "raft" in texts(drawing)]

    assert 18 == len(drawn)
    assert 11 == len(bars)
    assert all(set(ENGINES) <= set(texts(drawing)) for drawing in bars)


def test_the_page_has_no_external_resources_or_scripts() -> None:
    page = render(results())

    assert "default-src &#39;none&#39;" in page
    assert "script-src &#39;sha256-47DEQpj8HBSa+/TImW+5JCeuQeRkm5NMpJWZG3hSuFU=&#39;" in page  # the hash of an empty script
    assert [] == re.findall(r"(?:src|href|url)\s*[=(]", page)
    assert ["http://www.w3.org/2000/svg"] == sorted(set(re.findall(r"https?://[^\"<\s]*", page)))
    assert "<script" not in page


def test_error_messages_are_escaped() -> None:
    made = results(("raft",))
    made.missing.append((EVIL, EVIL))
    made.put("write.kinds", "raft", EVIL)

    assert "<script" not in render(made)
    assert 3 == render(made).count("&lt;script&gt;document.title")


@pytest.mark.parametrize("keep", ["write.", "election.silent", "live.rate", "live.gap", "cut.ring", "lag.5.0"])
def test_partial_results_produce_a_partial_page(keep: str) -> None:
    made = results(("zab",))
    made.cells = {key: cells for key, cells in made.cells.items() if key.startswith(keep)}
    page = render(made)

    assert 1 == sum(f"<h2>{section.title}</h2>" in page for section in SECTIONS)
    assert "zab" in page
    assert "raft did not run" in page
    drawings(page)


def test_a_run_that_measured_nothing_says_so() -> None:
    made = Results(("raft",), missing=[("raft on live nodes", "its disk is full")])

    assert "its disk is full" in render(made)
    assert any("its disk is full" in line for line in text(made, 120))


def test_a_rate_or_a_latency_that_all_engines_share_is_drawn() -> None:
    made = results(("raft", "zab"))
    for key in made.cells:
        if key.startswith("live."):
            for engine in made.engines:
                made.put(key, engine, of([5.0]))

    def shape_counts(of_results: Results) -> list[list[int]]:
        return [[len(each.findall(f".//{{*}}{shape}")) for shape in ("rect", "circle")] for each in drawings(render(of_results))]

    assert shape_counts(results(("raft", "zab"))) == shape_counts(made)
    assert any(map(any, shape_counts(made)))


def test_the_table_aligns_its_numbers_and_shows_the_tail_of_random_figures() -> None:
    made = results(("raft", "zab"))
    made.put("election.silent.5.ms", "raft", of(range(100, 200)))
    lines = list(text(made, 150))
    [line] = [line for line in lines if line.startswith("5 nodes, silent failure: time to elect a leader")]

    assert "150 / 195" in line
    assert len(line) <= 150
    assert all(len(each) <= 150 for each in lines if not each.startswith(("3 nodes", "5 nodes")))
    assert "Claims: " in "\n".join(lines)


def test_a_baseline_has_a_column_only_where_it_was_measured() -> None:
    lines = list(text(results(("raft",)), 150))
    heads = [line.split() for line in lines if line.split()[:1] == ["raft"]]

    assert ["raft", TEXTBOOK, PAXOS] == heads[0]
    assert [["raft", TEXTBOOK]] * 2 + [["raft"], ["raft", TEXTBOOK]] == heads[1:5]
    assert all(["raft"] == head for head in heads[5:])


def test_the_document_holds_all_samples_and_is_plain_json() -> None:
    made = results(("raft", "zab"))
    reported = json.loads(json.dumps(results_to_json(made)))

    assert [float(value) for value in of(range(12)).samples] == [
        sample - reported["rows"]["live.gap"]["engines"]["raft"]["samples"][0]
        for sample in reported["rows"]["live.gap"]["engines"]["raft"]["samples"]
    ]
    assert set(made.cells) == set(reported["rows"])
    assert len(reported["claims"]) == len(evaluate(made)[0])
    assert {"what", "why"} == set(reported["not_measured"][0])
