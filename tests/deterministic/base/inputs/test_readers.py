"""The readers of quorate.inputs accept what people type and save, and refuse the rest with its cause."""

import cProfile
import io
from functools import partial
from pathlib import Path

import pytest

from quorate.inputs import addresses, files, values
from quorate.inputs.addresses import Endpoint
from quorate.units import parse_duration, parse_number, parse_size, parse_whole_duration, parse_whole_number

MIB = partial(parse_size, unit="MiB")
MS = partial(parse_whole_duration, unit="ms")
NUMERIC = (parse_number, parse_whole_number, parse_duration, parse_size, MIB, MS)


@pytest.mark.parametrize(
    ("reader", "expected", "forms"),
    [
        (parse_duration, 30, ["30s", "30 s", " 30 S ", "30", 30, 30.0, "0.5min", "0,5 m", "30000ms", "30\u00a0seconds", "3e1", "30.000"]),
        (parse_duration, 5400, ["1.5h", "1h30m", "1 h 30 min", "1H30M"]),
        (parse_duration, 0.00025, ["250us", "250µs"]),
        (MS, 1500, ["1.5s", "1.500s", "1s500ms", 1500, "1500", "1_500", 1500.0]),
        (MIB, 1024, ["1GiB", "1 gib", "1Gi", "1G", "1024", 1024, "1073741824B"]),
        (MIB, 488, ["512 MB", "512mb"]),
        (parse_whole_number, 1_000_000, ["1,000,000", "1.000.000", "1 000 000", "1_000_000", "1e6", "+1000000", 1e6]),
        (values.boolean, True, [True, "TRUE", " Yes", "on", 1]),
        (values.boolean, False, [False, "False", "OFF", "0"]),
        (partial(values.choice, choices=["raft", "rolled-back"]), "rolled-back", ["Rolled_Back", " rolled-back "]),
    ],
)
def test_every_form_of_a_value_means_the_same(reader, expected: object, forms: list[object]) -> None:
    assert [expected] * len(forms) == [reader(form) for form in forms]


@pytest.mark.parametrize("reader", NUMERIC)
def test_anything_but_a_finite_64_bit_number_is_refused(reader) -> None:
    for wrong in (
        True,
        "true",
        None,
        [1],
        "",
        ".",
        "inf",
        float("inf"),
        "nan",
        1 << 63,
        str(1 << 64),
        "1e999",
        "9" * 5000,
        1 << 20000,
        "1 2",
    ):
        with pytest.raises(ValueError, match=" got "):
            reader(wrong)


@pytest.mark.parametrize(
    ("reader", "text", "cause"),
    [
        (MIB, "1.000", "can mean 1000 or 1;"),
        (MIB, "1.500 GB", "can mean 1500 or 1.5;"),
        (MS, "1.000", "can mean 1000 or 1;"),
        (parse_duration, "1,000s", "can mean 1000 or 1;"),
        (parse_duration, "1M", "minutes or months"),
        (parse_duration, "1m30", "expected a duration"),
        (parse_duration, "30s1m", "expected a duration"),
        (parse_duration, "-1s", "must not be negative"),
        (MS, "1GiB", "expected a duration"),
        (MS, "1.5", "expected a whole number"),
        (MIB, "30s", "expected a size"),
        (MIB, "100kB", "0 or at least 1 MiB"),
    ],
)
def test_a_refusal_names_its_cause(reader, text: str, cause: str) -> None:
    with pytest.raises(ValueError, match=cause):
        reader(text)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32", "utf-32-le", "utf-32-be"])
@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r"])
def test_text_is_read_in_every_unicode_encoding_with_any_line_end(encoding: str, line_end: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(files, "CHUNK_BYTES", 5)  # Chunks end inside characters and between CR and LF.
    text = "name = 'Zoë'\n\nlast 🙂"

    data = text.replace("\n", line_end).encode(encoding)

    assert text == files.decode_text(data)
    assert text == "".join(files.read_lines(io.BytesIO(data), line_length_max=100))


def test_concatenated_files_lose_every_byte_order_mark() -> None:
    data = "a\r\n".encode("utf-8-sig") * 2

    assert "a\na\n" == files.decode_text(data) == "".join(files.read_lines(io.BytesIO(data), line_length_max=100))


def test_decoding_makes_no_call_for_each_line() -> None:
    profile = cProfile.Profile()
    profile.runcall(files.decode_text, b"\n" * 10_000)

    assert sum(entry.callcount for entry in profile.getstats()) < 100


def test_a_legacy_code_page_is_refused_with_its_line() -> None:
    with pytest.raises(ValueError, match=r"line 2 is not valid UTF-8 \(byte 0xeb\).*save it as UTF-8"):
        files.decode_text("a\nZoë\n".encode("cp1252"))


def test_a_choice_may_have_hyphens_or_its_usual_abbreviation() -> None:
    assert "multipaxos" == values.choice("Multi-Paxos", ["raft", "multipaxos"])
    assert "warning" == values.choice("WARN", ["info", "warning"])
    assert "warn" == values.choice("WARN", ["warn", "warning"])


def test_reading_stops_at_the_limit() -> None:
    stream = io.BytesIO(bytes(1 << 20))
    with pytest.raises(files.InputTooLarge, match="limit of 4 KiB"):
        files.read_bytes(stream, bytes_max=4096)
    with pytest.raises(files.InputTooLarge, match="line 1 is longer than the limit of 4 KiB"):
        next(files.read_lines(stream, line_length_max=4096))

    assert stream.tell() <= 2 * files.CHUNK_BYTES


def test_a_tilde_is_the_home_directory_unless_the_literal_path_exists(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", "/home/ada")
    monkeypatch.chdir(tmp_path)
    Path("~/old").mkdir(parents=True)

    assert Path("/home/ada/new") == files.expand_path("~/new")
    assert Path("~/old") == files.expand_path("~/old")
    assert Path("/home/ada/old") == files.expand_path("~/old", marker="identity.json")
    with pytest.raises(ValueError, match="cannot find the home directory"):
        files.expand_path("~nobody-of-this-name/x")


@pytest.mark.parametrize(
    "given", ["a:1,[::1]:2", "a:1 [::1]:2", "a:1;\r\n[::1]:2\n", "http://a:1/, HTTP://[::1]:2", '"a:1,[::1]:2"', ["a:1", "", " [::1]:2"]]
)
def test_endpoints_are_read_in_their_usual_forms(given: str | list[str]) -> None:
    assert [Endpoint("a", 1), Endpoint("::1", 2)] == addresses.endpoints(given)


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("a", "is missing a host or a port"),
        ("[::1]", "is missing a host or a port"),
        ("a:0", "from 1 to 65535"),
        ("::1:7001", "in brackets"),
        ("10.0.0.256:1", "neither a host name nor an IP address"),
        ("a..b:1", "neither a host name nor an IP address"),
        ("${HOST}:1", "unexpanded variable or placeholder"),
        ("http://a:1/v3", "omit the path"),
        ("redis://a:1", "omit the scheme"),
        ("https://ada:secret@a:1", "^an endpoint must not contain a user name or a password; pass them as credentials$"),
    ],
)
def test_a_wrong_endpoint_is_refused_with_its_cause(text: str, cause: str) -> None:
    with pytest.raises(ValueError, match=cause):
        addresses.endpoints(text)
