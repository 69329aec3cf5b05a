"""Load generator and counting upstream. Neither uses quotum's code."""

import asyncio
import contextlib
import json
import random
import re
import ssl
import threading
import time
from dataclasses import dataclass

# The control plane's address, which every pod can reach.
HOST = "10.77.0.1"

# Every request uses TOKENS, and every limit admits REQUESTS per window. Three times as many are offered.
TOKENS, REQUESTS, OVERLOAD = 200, 100, 3

REQUEST = {"model": "gpt-4o", "max_tokens": 100, "messages": [{"role": "user", "content": "word " * 90}]}
RESPONSE = json.dumps(
    {
        "id": "a",
        "object": "chat.completion",
        "model": "gpt-4o",
        "choices": [{"index": 0, "finish_reason": "stop", "message": {"role": "assistant", "content": "ok"}}],
        "usage": {"prompt_tokens": TOKENS - 100, "completion_tokens": 100, "total_tokens": TOKENS},
    }
)

# The results of a request whose connection the server closed.
CLOSED = {"IncompleteReadError", "ConnectionResetError", "BrokenPipeError"}


@dataclass
class Connection:
    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter
    idle_since: float = 0


async def read_message(reader: asyncio.StreamReader) -> str:
    """Reads one HTTP message and returns its headers in lower case."""
    headers = (await reader.readuntil(b"\r\n\r\n")).decode().lower()
    if length := re.search(r"\ncontent-length: (\d+)", headers):
        await reader.readexactly(int(length[1]))
    elif "transfer-encoding: chunked" in headers:
        await reader.readuntil(b"0\r\n\r\n")
    return headers


def message(first_lines: str, body: str) -> bytes:
    return f"{first_lines}\r\ncontent-type: application/json\r\ncontent-length: {len(body)}\r\n\r\n{body}".encode()


class Traffic:
    """Sends requests to `target` once that is set. Half of them reuse connections, as SDKs do."""

    def __init__(self, window: int) -> None:
        self.rate = OVERLOAD * REQUESTS / window
        self.target: tuple[str, int] | None = None
        self.tls: ssl.SSLContext | None = None
        self.api_key = ""
        self.body = REQUEST
        self.reconnects = False  # Whether a request is sent again if the server closes its reused connection.
        self.arrivals: list[float] = []  # When the upstream received each request.
        self.upstream_key = ""  # The API key that the upstream received last.
        self.results: list[tuple[float, str]] = []  # When each request was sent, and its status or error.
        self._idle: list[Connection] = []
        self._requests: dict[asyncio.Task, float] = {}  # The running requests, and when each was sent.
        self._loop = asyncio.new_event_loop()
        self._server = self._loop.run_until_complete(asyncio.start_server(self._upstream, HOST, 0))
        self.upstream_port = self._server.sockets[0].getsockname()[1]
        self.upstream_url = f"http://{HOST}:{self.upstream_port}/v1"
        threading.Thread(target=self._loop.run_until_complete, args=[self._offer()], daemon=True).start()

    def has_running(self, sent_before: float) -> bool:
        return any(sent < sent_before for sent in list(self._requests.values()))

    async def _upstream(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError, EOFError):
            while True:
                headers = await read_message(reader)
                if headers.startswith("get /v1/models "):  # Each LiteLLM pod sends this at startup. It uses no tokens.
                    writer.write(message("HTTP/1.1 200 OK", '{"object": "list", "data": []}'))
                    continue
                self.arrivals.append(time.time())
                self.upstream_key = "".join(re.findall(r"bearer (\S+)", headers))
                await asyncio.sleep(8 if random.random() < 0.1 else 0.3)  # 10% outlast a pod's linger time.
                writer.write(message("HTTP/1.1 200 OK", RESPONSE))

    async def _offer(self) -> None:
        due = time.monotonic()
        while True:
            due += random.expovariate(self.rate)
            await asyncio.sleep(due - time.monotonic())
            if self.target:
                sent = time.time()
                task = asyncio.create_task(self._request(self.target, sent, keep=random.random() < 0.5))
                self._requests[task] = sent
                task.add_done_callback(self._requests.pop)

    def _idle_connection(self) -> Connection | None:
        while self._idle:
            connection = self._idle.pop()
            is_open = not connection.reader.at_eof() and not connection.reader.exception()
            if is_open and time.monotonic() - connection.idle_since < 4:
                return connection
            connection.writer.close()
        return None

    async def _request(self, target: tuple[str, int], sent: float, keep: bool) -> None:
        reused = self._idle_connection() if keep else None
        result = await self._exchange(target, reused, keep)

        if reused and self.reconnects and result in CLOSED:
            result = await self._exchange(target, None, keep)
        self.results.append((sent, result))

    async def _exchange(self, target: tuple[str, int], connection: Connection | None, keep: bool) -> str:
        """Sends one request, on a new connection if none is given, and returns its status or error."""
        try:
            if not connection:
                connection = Connection(*await asyncio.wait_for(asyncio.open_connection(*target, ssl=self.tls), 5))
            first_lines = f"POST /v1/chat/completions HTTP/1.1\r\nhost: quotum\r\nauthorization: Bearer {self.api_key}"
            connection.writer.write(message(first_lines, json.dumps(self.body)))
            headers = await asyncio.wait_for(read_message(connection.reader), 70)
        except (OSError, EOFError, asyncio.TimeoutError) as error:
            if connection:
                connection.writer.close()
            return type(error).__name__

        if keep and "connection: close" not in headers:
            connection.idle_since = time.monotonic()
            self._idle.append(connection)
        else:
            connection.writer.close()
        return headers.split()[1]
