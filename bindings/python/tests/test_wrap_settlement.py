"""The cases of tests/settlement/, run against `Limiter.wrap`."""

import asyncio
import contextlib
import gzip
import json
import socket
import urllib.request
import uuid
from pathlib import Path

import anthropic
import httpx2
import openai
import pytest

from machine import free_ports, in_a_window_with, until
from quotum import Limiter, Quota

TABLE = json.loads((Path(__file__).parents[3] / "tests/settlement/cases.json").read_text())


def response_of(case, request):
    body, encoding = TABLE["bodies"][case["body"]].encode(), case.get("encoding", "identity")
    if encoding == "gzip":
        assert b"gzip" in request
        body = gzip.compress(body)
    kind = "text/event-stream" if case.get("stream") else "application/json"
    head = f"HTTP/1.1 {case['status']} X\r\ncontent-type: {kind}\r\ncontent-encoding: {encoding}\r\n"
    return f"{head}content-length: {len(body) + ('end' in case)}\r\n\r\n".encode() + body


def request_of(case):
    stream, most = case.get("stream", False), case.get("max_tokens", 100)
    if case.get("api") == "responses":
        return {"input": "0123456789", "stream": stream, "max_output_tokens": most}
    return {"messages": [{"role": "user", "content": "0123456789"}], "stream": stream, "max_tokens": most}


async def send(client, case):
    """Returns the status that the client got, or None if the connection failed."""
    api = getattr(client, case["api"]) if "api" in case else client.chat.completions
    try:
        async with api.with_streaming_response.create(model="m", **request_of(case)) as response:
            async for _ in response.iter_bytes():
                if case.get("end") == "abandoned":
                    break
            return response.status_code
    except openai.APIStatusError as error:
        return error.status_code
    except (openai.APIConnectionError, httpx2.TransportError):
        return None


async def play(limiter, case):
    async def respond(reader, writer):
        with contextlib.closing(writer):
            request = b""
            while not request.endswith(b"}"):
                request += await reader.read(65_536)
            if "status" in case:
                writer.write(response_of(case, request))
            elif case["end"] == "abandoned":
                sending.cancel()
            if case.get("end") == "abandoned":
                await reader.read()

    async with contextlib.AsyncExitStack() as stack:
        port = stack.enter_context(socket.socket())
        port.bind(("127.0.0.1", 0))
        if case.get("end") != "refused":
            stack.callback((await asyncio.start_server(respond, sock=port)).close)
        sdk = anthropic.AsyncAnthropic if case.get("api") == "messages" else openai.AsyncOpenAI
        client = sdk(base_url=f"http://127.0.0.1:{port.getsockname()[1]}", api_key="test", max_retries=0)
        sending = asyncio.create_task(send(await stack.enter_async_context(limiter.wrap(client)), case))
        await asyncio.wait([sending])
        return None if sending.cancelled() else sending.result()


@pytest.mark.parametrize("case", TABLE["cases"], ids=lambda case: case["name"])
def test_wrap_charges_as_the_table_says(case, monkeypatch, capfd, tmp_path):
    admin = f"127.0.0.1:{free_ports(1)[0]}"
    monkeypatch.setenv("QUOTUM_NODE", uuid.uuid4().hex)
    monkeypatch.setenv("QUOTUM_ADMIN_LISTEN", admin)
    in_a_window_with(15.0, 600.0)
    window, limits = 2.0 if case.get("in_force") else 600.0, case.get("limits", [100_000] * 2)
    owner, worker = (Limiter({"m": [Quota("tokens", limit, window), Quota("requests", 9, window)]}) for limit in limits)

    def standings():
        return {standing.quota.unit: standing for standing in worker.standings("m")}

    def metrics():
        with contextlib.suppress(OSError), urllib.request.urlopen(f"http://{admin}/metrics") as response:
            return response.read().decode()

    with owner, worker:
        owner.join(state_dir=tmp_path)
        if "limits" in case:
            assert asyncio.run(play(owner, case)) == 200
        worker.join(state_dir=tmp_path)
        if case.get("in_force"):
            until(lambda: standings()["tokens"].limit == limits[1])
        status = asyncio.run(play(worker, case))
        assert "end" in case or status == case["status"]
        if "tokens" in case:
            assert (standings()["tokens"].used, standings()["requests"].used) == (case["tokens"], case.get("end") != "refused")
        assert ("quotum_unreported_total{" in until(metrics)) == case.get("unreported", False)
        assert ("usage_unreported" in capfd.readouterr().err) == case.get("logged", case.get("unreported", False))
