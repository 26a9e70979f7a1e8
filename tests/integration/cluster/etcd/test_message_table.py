"""The table of messages and methods agrees with the classes that aetcd has generated from etcd's own definitions."""

from aetcd.rpc import rpc_pb2

from quorate.cluster.etcd.messages import METHODS

THEIR_METHODS = {
    f"/{service.full_name}/{method.name}".encode(): method
    for service in rpc_pb2.DESCRIPTOR.services_by_name.values()
    for method in service.methods
}
NEWER_THAN_AETCD = {"HashKVResponse.hash_revision"}


def shape(field) -> tuple[object, ...]:
    values = field.enum_type and {value.name: value.number for value in field.enum_type.values}
    return field.name, field.type, field.is_repeated, field.containing_oneof is not None, values


def compare(ours, theirs, seen: set[str]) -> None:
    if ours.name not in seen:
        seen.add(ours.name)
        shared = [field for field in ours.fields if f"{ours.name}.{field.name}" not in NEWER_THAN_AETCD]
        assert {field.number: shape(field) for field in theirs.fields} == {field.number: shape(field) for field in shared}, ours.name
        for field in shared:
            if field.message_type:
                compare(field.message_type, theirs.fields_by_number[field.number].message_type, seen)


def test_every_method_has_the_path_the_streams_and_the_messages_of_etcd() -> None:
    for method in METHODS.values():
        if method.path.startswith(b"/etcdserverpb.") and method.name not in NEWER_THAN_AETCD:
            theirs = THEIR_METHODS[method.path]
            assert (theirs.client_streaming, theirs.server_streaming) == (method.streams_requests, method.streams_responses)
            compare(method.request.DESCRIPTOR, theirs.input_type, set())
            compare(method.response.DESCRIPTOR, theirs.output_type, set())
