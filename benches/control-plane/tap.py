"""A relay that records what the API servers ask of the store. It runs in the folder of the certificates.

tap.py FILE PORT:MEMBER_PORT...
"""

import asyncio
import dataclasses
import functools
import itertools
import json
import ssl
import sys
import time
from collections import defaultdict
from pathlib import Path
from typing import TextIO

import hpack

import certificates
import messages
from messages import Record

# HTTP/2's frame types, and its flag for the end of a stream or the answer to a ping.
DATA, HEADERS, PING = 0, 1, 6
END_STREAM = ACK = 1
PREFACE_BYTES = 24


class Recorder:
    """Follows the frames of one connection."""

    numbers = itertools.count()

    def __init__(self, file: TextIO) -> None:
        self.file = file
        self.number = next(self.numbers)
        self.decoder = hpack.Decoder()
        self.methods: dict[int, str] = {}
        self.open_calls: dict[int, Record] = {}
        self.unfinished: defaultdict[tuple[int, bool], bytearray] = defaultdict(bytearray)

    def write(self, record: Record) -> None:
        record.time, record.connection = time.time(), self.number
        print(json.dumps(dataclasses.asdict(record)), file=self.file)

    def frame(self, kind: int, flags: int, stream: int, payload: bytes, is_request: bool) -> None:
        # gRPC does not pad its frames, and its headers fit into one.
        if kind == HEADERS and is_request:
            headers = dict(self.decoder.decode(payload, raw=True))
            self.methods[stream] = headers[b":path"].decode().rsplit("/", 1)[1]
        elif kind == HEADERS and flags & END_STREAM and stream in self.open_calls:
            self.write(self.open_calls.pop(stream))
        elif kind == PING and not flags & ACK:
            self.write(Record("PING" if is_request else "<- PING"))
        elif kind == DATA:
            data = self.unfinished[stream, is_request]
            data += payload
            # A gRPC message follows a flag byte and four bytes of length.
            while len(data) >= (end := 5 + int.from_bytes(data[1:5])):
                self.message(stream, bytes(data[5:end]), is_request)
                del data[:end]

    def message(self, stream: int, data: bytes, is_request: bool) -> None:
        method = self.methods[stream]
        if method == "Watch":
            self.write(
                messages.describe_request(method, data) if is_request else messages.describe_watch_response(data)
            )
        elif is_request:
            self.open_calls[stream] = messages.describe_request(method, data)
        else:
            messages.add_response(self.open_calls[stream], method, data)


async def copy(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, recorder: Recorder, is_request: bool
) -> None:
    try:
        if is_request:
            writer.write(await reader.readexactly(PREFACE_BYTES))
        while True:
            head = await reader.readexactly(9)
            payload = await reader.readexactly(int.from_bytes(head[:3]))
            recorder.frame(head[3], head[4], int.from_bytes(head[5:]), payload, is_request)
            writer.write(head + payload)
            await writer.drain()
    except OSError, EOFError:
        writer.close()


async def relay(file: TextIO, ports: list[tuple[int, int]]) -> None:
    inner, outer = certificates.client_context(Path(), "etcd-ca", "client"), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    outer.load_cert_chain("server.crt", "server.key")
    for context in (inner, outer):
        context.set_alpn_protocols(["h2"])

    async def serve(member_port: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            from_member, to_member = await asyncio.open_connection("127.0.0.1", member_port, ssl=inner)
        except OSError:
            writer.close()
            return
        recorder = Recorder(file)
        await asyncio.gather(copy(reader, to_member, recorder, True), copy(from_member, writer, recorder, False))

    servers = [
        await asyncio.start_server(functools.partial(serve, member_port), "127.0.0.1", port, ssl=outer)
        for port, member_port in ports
    ]
    await asyncio.gather(*(server.serve_forever() for server in servers))


if __name__ == "__main__":
    pairs = [word.split(":") for word in sys.argv[2:]]
    # It ends by SIGKILL, so each line is written at once.
    with open(sys.argv[1], "w", buffering=1) as output:
        asyncio.run(relay(output, [(int(port), int(member_port)) for port, member_port in pairs]))
