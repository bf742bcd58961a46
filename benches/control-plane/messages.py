"""Describes the messages of etcd's API. The numbers are those of the fields in src/proto/proto/rpc.proto."""

from collections import defaultdict
from dataclasses import dataclass


@dataclass
class Record:
    """A call with its answer, or one message of a watch stream. The tap writes one on each line."""

    kind: str
    resource: str = ""
    time: float = 0
    connection: int = 0
    sent_bytes: int = 0
    received_bytes: int = 0
    # The keys of a range, or the events of a watch response.
    items: int = 0
    is_conflict: bool = False


class Message:
    """The fields of a protobuf message. etcd's have only varints and fields with a length."""

    def __init__(self, data: bytes) -> None:
        self.numbers: defaultdict[int, int] = defaultdict(int)
        self.parts: defaultdict[int, list[bytes]] = defaultdict(list)
        at = 0
        while at < len(data):
            tag, at = varint(data, at)
            value, at = varint(data, at)
            if tag & 7 == 2:
                self.parts[tag >> 3].append(data[at : at + value])
                at += value
            else:
                self.numbers[tag >> 3] = value

    def first(self, field: int) -> bytes:
        return self.parts[field][0] if self.parts[field] else b""

    def child(self, field: int) -> Message:
        return Message(self.first(field))

    def options(self, names: dict[int, str]) -> list[str]:
        return [name for field, name in names.items() if self.numbers[field]]


def varint(data: bytes, at: int) -> tuple[int, int]:
    """Returns the number, and the position after it."""
    number = 0
    for length, byte in enumerate(data[at : at + 10]):
        number |= (byte & 127) << 7 * length
        if byte < 128:
            return number, at + length + 1
    raise ValueError(f"the varint at byte {at} does not end")


def resource(key: bytes) -> str:
    """Of /registry/RESOURCE/... or /registry/GROUP/RESOURCE/..., or else the key itself."""
    parts = key.decode(errors="replace").split("/")
    if len(parts) < 3:
        return "/".join(parts)
    return parts[3] if "." in parts[2] and len(parts) > 3 else parts[2]


def describe_range(method: str, request: Message) -> Record:
    words = [method, "of a prefix" if request.parts[2] else "of a key"]
    words += request.options({3: f"limit={request.numbers[3]}", 4: "at a revision", 7: "serializable"})
    words += request.options({8: "keys only", 9: "count only"})
    return Record(" ".join(words), resource(request.first(1)))


def describe_txn(request: Message) -> Record:
    """Kubernetes compares the revision of one key, and then puts or deletes it."""
    compare, operation = request.child(1), request.child(2)
    kind = "delete" if operation.parts[3] else "update" if compare.numbers[6] else "create"
    lease = operation.child(2).options({3: "with a lease"})
    return Record(" ".join(["Txn", kind, *lease]), resource(compare.first(3)))


def describe_watch(request: Message) -> Record:
    if not request.parts[1]:
        return Record("Watch cancel" if request.parts[2] else "Watch progress request")
    create = request.child(1)
    options = create.options({3: "from a revision", 4: "progress_notify", 6: "prev_kv"})
    return Record(" ".join(["Watch create", *options]), resource(create.first(1)))


def describe_request(method: str, data: bytes) -> Record:
    if method in ("Range", "RangeStream"):
        record = describe_range(method, Message(data))
    elif method == "Txn":
        record = describe_txn(Message(data))
    elif method == "Watch":
        record = describe_watch(Message(data))
    else:
        record = Record(method)
    record.sent_bytes = len(data)
    return record


def describe_watch_response(data: bytes) -> Record:
    response = Message(data)
    events = len(response.parts[11])
    kinds = ["events"] if events else response.options({3: "created", 4: "cancelled"}) or ["progress"]
    return Record(f"<- Watch {kinds[0]}", received_bytes=len(data), items=events)


def add_response(record: Record, method: str, data: bytes) -> None:
    record.received_bytes += len(data)
    if method == "Range":
        record.items += len(Message(data).parts[2])
    elif method == "RangeStream":
        record.items += len(Message(data).child(1).parts[2])
    elif method == "Txn":
        record.is_conflict = not Message(data).numbers[2]
