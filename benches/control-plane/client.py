"""A small HTTP/1.1 client for 127.0.0.1. The standard library has none for asyncio, and a run needs no package."""

import asyncio
import itertools
import json
import random
import ssl
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from dataclasses import dataclass
from typing import Any

from failure import Failure
from results import Answers

Json = dict[str, Any]
Connection = tuple[asyncio.StreamReader, asyncio.StreamWriter]

JSON = "application/json"
# The cheapest encoding for the API server, for answers that nobody reads.
PROTOBUF = "application/vnd.kubernetes.protobuf"
NO_ANSWER = 0
BROKEN = (OSError, EOFError, ValueError)
ATTEMPTS = 40


@dataclass(frozen=True)
class Request:
    method: str
    path: str
    body: Json | None = None
    accept: str = PROTOBUF
    token: str | None = None

    def encode(self) -> bytes:
        data = b"" if self.body is None else json.dumps(self.body).encode()
        lines = [
            f"{self.method} {self.path} HTTP/1.1",
            "Host: localhost",
            f"Accept: {self.accept}",
            f"Content-Type: {'application/strategic-merge-patch+json' if self.method == 'PATCH' else JSON}",
            f"Content-Length: {len(data)}",
            # The API server stores the agent's name in each object's managedFields.
            f"User-Agent: {'kubelet' if self.token else 'kubectl'}",
            *([f"Authorization: Bearer {self.token}"] if self.token else []),
        ]
        return "\r\n".join([*lines, "", ""]).encode() + data


@dataclass(frozen=True)
class Response:
    status: int
    body: bytes = b""

    @property
    def ok(self) -> bool:
        return 200 <= self.status < 300

    def json(self) -> Json:
        decoded: Json = json.loads(self.body)
        return decoded

    def __str__(self) -> str:
        return "no answer" if self.status == NO_ANSWER else f"status {self.status}, {self.body[:400]!r}"


async def exchange(connection: Connection, request: Request) -> tuple[int, AsyncIterator[bytes]]:
    """Sends a request, and returns the status and the pieces of the body."""
    reader, writer = connection
    writer.write(request.encode())
    first, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().lower().strip().split("\r\n")
    _, status, *_ = first.split()
    headers = dict(line.split(":", 1) for line in lines)

    async def pieces() -> AsyncIterator[bytes]:
        if "content-length" in headers:
            yield await reader.readexactly(int(headers["content-length"]))
            return
        while size := int(await reader.readline(), 16):
            yield (await reader.readexactly(size + 2))[:-2]
        await reader.readline()

    return int(status), pieces()


class Client:
    """Like a load balancer, it connects to the first of its ports that accepts."""

    def __init__(self, ports: list[int], tls: ssl.SSLContext | None, connections: int = 4) -> None:
        self.ports = ports
        self.tls = tls
        self.idle: list[Connection] = []
        self.turn = asyncio.Semaphore(connections)
        self.answers = Answers()

    async def connect(self) -> Connection:
        for port in self.ports:
            try:
                return await asyncio.open_connection("127.0.0.1", port, ssl=self.tls)
            except ConnectionRefusedError:
                continue
        raise ConnectionRefusedError

    async def reuse_or_connect(self) -> Connection:
        while self.idle:
            reader, writer = self.idle.pop()
            if not (reader.at_eof() or writer.is_closing()):
                return reader, writer
            writer.transport.abort()
        return await self.connect()

    async def once(self, request: Request) -> Response:
        async with self.turn:
            began, connection = time.monotonic(), None
            try:
                # The API server gives a request up after 60 s.
                async with asyncio.timeout(70):
                    connection = await self.reuse_or_connect()
                    status, pieces = await exchange(connection, request)
                    response = Response(status, b"".join([piece async for piece in pieces]))
                self.idle.append(connection)
                connection = None
            except BROKEN:
                response = Response(NO_ANSWER)
            finally:
                if connection:
                    connection[1].transport.abort()
            self.answers += Answers(int(response.status >= 500), time.monotonic() - began)
            return response

    async def call(self, request: Request, accepts_refusal: Callable[[], bool] = lambda: False) -> Response:
        """Tries again while a failure may pass. 404 and 409 are answers, and so is 403 if `accepts_refusal`."""
        for attempt in range(ATTEMPTS):
            response = await self.once(request)
            if response.ok or response.status in (404, 409) or response.status == 403 and accepts_refusal():
                return response
            if response.status in (400, 422):
                break
            await asyncio.sleep(min(0.2 * 2**attempt, 2) * random.uniform(0.75, 1.25))
        raise Failure(f"{request.method} {request.path} has failed: {response}")

    async def watch(self, request: Request) -> AsyncGenerator[Json]:
        """Yields the lines of a stream, until it ends or breaks."""
        connection, rest = None, b""
        try:
            connection = await self.connect()
            status, pieces = await exchange(connection, request)
            if status != 200:
                return
            async for piece in pieces:
                *lines, rest = (rest + piece).split(b"\n")
                for line in lines:
                    yield json.loads(line)
        except BROKEN:
            return
        finally:
            if connection:
                connection[1].transport.abort()

    async def is_ready(self) -> bool:
        return (await self.once(Request("GET", "/readyz", accept="*/*"))).ok

    async def probe(self) -> None:
        """The probes of kubeadm's static pods."""
        for second in itertools.count():
            await self.is_ready()
            if second % 10 == 0:
                await self.once(Request("GET", "/livez", accept="*/*"))
            await asyncio.sleep(1)

    async def metrics(self) -> str:
        response = await self.call(Request("GET", "/metrics", accept="text/plain"))
        if not response.ok:
            raise Failure(f"port {self.ports[0]} has no metrics: {response}")
        return response.body.decode()

    def take_answers(self) -> Answers:
        """Returns what the client has seen since this was last called."""
        answers, self.answers = self.answers, Answers()
        return answers

    def close(self) -> None:
        while self.idle:
            self.idle.pop()[1].transport.abort()
