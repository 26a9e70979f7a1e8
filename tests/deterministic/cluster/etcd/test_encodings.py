"""The protobuf and JSON encodings of etcd's messages, compared with protobuf's own, and their decoding of bad input."""

import json
from contextlib import suppress
from random import Random

import pytest
from google.protobuf import json_format

from quorate.cluster.etcd.messages import METHODS, pb
from quorate.cluster.etcd.status import REQUEST_TOO_LARGE, Code, RpcError
from quorate.cluster.etcd.transport.encoding import SLICE_BYTES, in_slices, protobuf_slices
from quorate.cluster.etcd.transport.json_format import DEPTH_MAX, STREAM_TOKENS_MAX, VALUES_MAX, Splitter, from_json, json_parts, to_json
from tests.support.etcd.fuzzing import damaged, random_message

SEEDS = [(0, 3), *(pytest.param(seed, 100, marks=pytest.mark.full) for seed in (1, 2))]


def encode_in_slices(message) -> tuple[bytes, list[int]]:
    steps, sizes = protobuf_slices(message), []
    while True:
        try:
            sizes.append(next(steps))
        except StopIteration as end:
            return b"".join(end.value), sizes


@pytest.mark.parametrize(("seed", "count"), SEEDS)
def test_every_message_is_encoded_and_decoded_as_protobuf_does_it(seed: int, count: int) -> None:
    random = Random(seed)
    for kind in list(vars(pb).values()) * count:
        message = random_message(random, kind)
        data, sizes = encode_in_slices(message)
        text = to_json(message)

        assert (message, len(data)) == (kind.FromString(data), sum(sizes))
        assert json_format.MessageToDict(message, preserving_proto_field_name=True) == json.loads(text)
        assert text == b"".join(json_parts(message))
        assert message == from_json(kind, text)
        assert message == from_json(kind, json_format.MessageToJson(message, use_integers_for_enums=True).encode())


@pytest.mark.parametrize("value_bytes", [0, 20_000])
def test_a_list_within_a_nested_transaction_is_encoded_in_slices(value_bytes: int) -> None:
    found = {"response_range": {"kvs": [{"value": bytes(value_bytes)}] * (100 if value_bytes else 2_000)}}
    message = pb.TxnResponse(responses=[{"response_txn": {"responses": [found]}}])

    for sizes in (encode_in_slices(message)[1], list(map(len, in_slices(json_parts(message))))):
        assert len(sizes) > 10 and max(sizes) < SLICE_BYTES + 2 * value_bytes


@pytest.mark.parametrize("text", [b"", b" null", b'{"Key":1,"limit":null}', b"{} and more"])
def test_json_without_known_fields_is_an_empty_request_as_in_etcd(text: bytes) -> None:
    assert pb.RangeRequest() == from_json(pb.RangeRequest, text)


@pytest.mark.parametrize("digits", [b"+/8=", b"+/8", b"-_8=", b"-_8"])
def test_base64_may_be_url_safe_and_unpadded(digits: bytes) -> None:
    assert b"\xfb\xff" == from_json(pb.RangeRequest, b'{"key":"%b"}' % digits).key


def test_json_may_have_plain_numbers_and_line_breaks_in_base64() -> None:
    assert pb.RangeRequest(key=b"a", limit=2) == from_json(pb.RangeRequest, b'{"key":"YQ==\\n","limit":2}')


@pytest.mark.parametrize(
    "member",
    [
        '"range_end":"!!!!"',
        '"key":"Y"',
        '"key":"YQ="',
        '"key":"é"',
        '"key":5',
        '"limit":1.5',
        '"limit":true',
        '"limit":"1_0"',
        '"limit":9223372036854775808',
        '"keys_only":"true"',
        '"sort_order":"descend"',
        '"sort_order":"\\ud800"',
        '"sort_order":99999999999',
        '"other":' + "[" * 5_000,
    ],
    ids=lambda member: member[:30],
)
def test_a_json_value_of_the_wrong_kind_is_refused(member: str) -> None:
    with pytest.raises(RpcError, match="not a valid RangeRequest") as raised:
        from_json(pb.RangeRequest, f"{{{member}}}".encode())
    assert Code.INVALID_ARGUMENT == raised.value.code


def test_the_values_the_depth_and_the_size_of_a_json_request_are_bounded() -> None:
    with pytest.raises(RpcError, match=REQUEST_TOO_LARGE[1]):
        from_json(pb.TxnRequest, json.dumps({"compare": [{}] * VALUES_MAX}).encode())
    with pytest.raises(RpcError, match="nested at most"):
        from_json(pb.TxnRequest, b'{"success":[{"request_txn":' * DEPTH_MAX + b"{}" + b"}]}" * DEPTH_MAX)
    with pytest.raises(RpcError, match="larger than max"):
        from_json(pb.PutRequest, b'{"value":"%b"}' % (b"A" * 2_900_000))
    splitter = Splitter()
    splitter.buffer += b"{" * (STREAM_TOKENS_MAX + 1)
    with pytest.raises(RpcError, match=REQUEST_TOO_LARGE[1]):
        splitter.take()


def split(random: Random, body: bytes) -> list[bytes]:
    splitter, texts = Splitter(), []
    while body:
        size_bytes = random.choice([1, 1, 2, 30])
        splitter.buffer += body[:size_bytes]
        body = body[size_bytes:]
        texts += iter(splitter.take, None)
    return texts


@pytest.mark.parametrize(("seed", "count"), SEEDS)
def test_the_requests_of_a_stream_are_found_however_the_body_is_split(seed: int, count: int) -> None:
    random = Random(seed)
    for _ in range(10 * count):
        texts = [to_json(random_message(random, random.choice([pb.AuthenticateRequest, pb.WatchRequest]))) for _ in range(5)]
        assert texts == split(random, random.choice([b"", b"\n", b" \r\n"]).join(texts))


@pytest.mark.parametrize(("seed", "count"), SEEDS)
def test_damaged_json_is_decoded_or_refused_with_a_status(seed: int, count: int) -> None:
    random = Random(seed)
    for method in list(METHODS.values()) * 5 * count:
        text = damaged(random, to_json(random_message(random, method.request)))
        with suppress(RpcError):
            from_json(method.request, text).SerializeToString()
        with suppress(RpcError):
            split(random, text)
