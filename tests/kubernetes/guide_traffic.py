"""Light load on kept connections, and the mock that stands for the guides' provider. Neither uses quotum's code."""

import contextlib
import http.client
import json
import random
import ssl
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from images import Images
from traffic import HOST

# About 8 requests a second of 20 tokens each, which is 10% of the guide's limit.
CLIENTS = 6
MAX_PAUSE_SECONDS = 1
RESPONSE_SECONDS = 0.2

REQUEST = json.dumps({"model": "gpt-4o", "max_tokens": 10, "messages": [{"role": "user", "content": "hello"}]})
RESPONSE = json.dumps({"choices": [], "usage": {"prompt_tokens": 10, "completion_tokens": 10, "total_tokens": 20}}).encode()

SERVED = "served"
NO_CONNECTION = "no connection"

# The provider has one address, so the scenarios that need it take turns.
PROVIDER_IN_USE = threading.Lock()


class Provider(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["content-length"]))
        time.sleep(RESPONSE_SECONDS)

        self.send_response(200)
        self.send_header("content-type", "application/json")
        self.send_header("content-length", str(len(RESPONSE)))
        self.end_headers()
        self.wfile.write(RESPONSE)

    def log_message(self, *_arguments: object) -> None:
        """The clients record every result."""


class ProviderServer(ThreadingHTTPServer):
    request_queue_size = 128


@contextlib.contextmanager
def provider(images: Images) -> Iterator[None]:
    """Serves HTTPS at the address that the cluster's DNS has for the provider. The port is in the cluster's own network."""
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(images.provider_certificate, images.provider_key)

    with PROVIDER_IN_USE, ProviderServer((HOST, 443), Provider) as server:
        server.socket = tls.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield
        finally:
            server.shutdown()


@dataclass(frozen=True)
class Result:
    sent: float
    outcome: str
    is_on_kept_connection: bool


class Clients:
    """Each client keeps its connection until a response has `connection: close`, and never retries.

    It pauses for much less than a pod's linger time, so a pod always has a response in which to announce the close.
    """

    def __init__(self) -> None:
        self.results: list[Result] = []
        self._threads: list[threading.Thread] = []
        self._stopped = threading.Event()

    def start(self, service: str, api_key: str) -> None:
        for _ in range(CLIENTS):
            thread = threading.Thread(target=self._run, args=[service, api_key], daemon=True)
            thread.start()
            self._threads.append(thread)

    def stop(self) -> None:
        self._stopped.set()
        for thread in self._threads:
            thread.join()

    def _run(self, service: str, api_key: str) -> None:
        with contextlib.closing(http.client.HTTPConnection(service, 4000, timeout=10)) as connection:
            while not self._stopped.wait(random.uniform(0, MAX_PAUSE_SECONDS)):
                sent = time.time()
                is_kept = connection.sock is not None
                self.results.append(Result(sent, send(connection, api_key), is_kept))


def send(connection: http.client.HTTPConnection, api_key: str) -> str:
    """Sends one request, and returns SERVED, NO_CONNECTION or the error."""
    if connection.sock is None:
        try:
            connection.connect()
        except OSError:
            return NO_CONNECTION
        connection.sock.settimeout(90)

    headers = {"authorization": f"Bearer {api_key}", "content-type": "application/json"}
    try:
        connection.request("POST", "/v1/chat/completions", REQUEST, headers)
        response = connection.getresponse()
        body = response.read()
    except (OSError, http.client.HTTPException) as error:
        connection.close()
        return type(error).__name__

    if response.status == 200 and body == RESPONSE:
        return SERVED
    return f"{response.status} {body.decode(errors='replace')}"
