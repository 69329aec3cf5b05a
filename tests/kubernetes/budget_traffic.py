"""Callers and an upstream for the budget scenarios. Neither uses quotum's code. Money is in millionths of a dollar."""

import contextlib
import http.client
import json
import secrets
import threading
import time
from collections.abc import Iterator

from mock_upstream import MockUpstream, Request, Response, completion
from traffic import HOST

# Dollars per million tokens. Every response uses all of its `max_tokens`, so only the prompt's upper bound makes a
# reservation larger than the cost, by a few millionths of a dollar.
INPUT_PRICE, OUTPUT_PRICE, PROMPT_TOKENS = 1, 100, 8

OK, SPENT = "200", "429 insufficient_quota"


class Upstream(MockUpstream):
    """Charges each request when it arrives, whether or not its response is delivered."""

    def __init__(self) -> None:
        super().__init__(self.respond, HOST, keep_alive=True)
        self.arrivals: list[tuple[float, str, int]] = []  # The time, user and cost of each request.

    def respond(self, request: Request) -> Response:
        """The prompt names the user and the seconds that the response takes."""
        body = request.json()
        user, seconds = body["messages"][0]["content"].split()
        self.arrivals.append((time.time(), user, PROMPT_TOKENS * INPUT_PRICE + body["max_tokens"] * OUTPUT_PRICE))
        time.sleep(float(seconds))
        response = completion(PROMPT_TOKENS, body["max_tokens"])
        response["choices"][0]["finish_reason"] = "length"
        return Response(response)

    def costs(self, user: str) -> list[int]:
        return [cost for _, name, cost in list(self.arrivals) if name == user]


class Client:
    """Sends requests with a gateway's key, each on a new connection. None is retried."""

    def __init__(self) -> None:
        self.key = f"sk-{secrets.token_hex(24)}"
        self.results: list[tuple[float, str, str, str]] = []  # When each request was sent, its address, user and result.

    def call(self, address: str, user: str, max_tokens: int, seconds: float = 0) -> str:
        """Returns the status with the error's code, or the name of the connection's error."""
        sent, connection = time.time(), http.client.HTTPConnection(address, 4000, timeout=5)
        body = {"model": "gpt-4o", "max_tokens": max_tokens, "messages": [{"role": "user", "content": f"{user} {seconds}"}]}
        headers = {"authorization": f"Bearer {self.key}", "x-user-id": user, "content-type": "application/json"}
        try:
            connection.connect()
            connection.sock.settimeout(30)
            connection.request("POST", "/v1/chat/completions", json.dumps(body).encode(), headers)
            response = connection.getresponse()
            content = json.loads(response.read())
            result = OK if response.status == 200 else f"{response.status} {content['error']['code']}"
        except (OSError, http.client.HTTPException) as error:
            result = type(error).__name__
        connection.close()
        self.results.append((sent, address, user, result))
        return result

    def start(self, address: str, user: str, max_tokens: int, seconds: float = 0) -> threading.Thread:
        thread = threading.Thread(target=self.call, args=[address, user, max_tokens, seconds], daemon=True)
        thread.start()
        return thread

    @contextlib.contextmanager
    def load(self, address: str, user: str, max_tokens: int, rate: float) -> Iterator[None]:
        """Sends `rate` requests a second that take a second each. Waits for their results at the end."""
        stop, threads = threading.Event(), []

        def offer() -> None:
            while not stop.wait(1 / rate):
                threads.append(self.start(address, user, max_tokens, 1))

        sender = threading.Thread(target=offer, daemon=True)
        sender.start()
        try:
            yield
        finally:
            stop.set()
            sender.join()
            for thread in threads:
                thread.join()
