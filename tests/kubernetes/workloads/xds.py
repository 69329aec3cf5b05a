"""A stub of Envoy Gateway's xDS server for rate limit rules: state of the world, over mutual TLS.

Usage: xds.py ADDRESS CERTIFICATES. Each line of the standard input is a snapshot in JSON:
{domain: {route: [descriptor value, unit, amount]}}. Each event is a line of the standard output.
"""

import asyncio
import json
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import grpc
from google.protobuf.empty_pb2 import Empty
from google.protobuf.unknown_fields import UnknownFieldSet

SERVICE = "envoy.service.discovery.v3.AggregatedDiscoveryService"
TYPE = b"type.googleapis.com/ratelimit.config.ratelimit.v3.RateLimitConfig"
NODE = b"envoy-ratelimit"
UNITS = {"minute": 2, "invalid": 99}


def varint(number: int) -> bytes:
    groups = [number >> shift & 0x7F for shift in range(0, number.bit_length() or 1, 7)]
    return bytes([group | 0x80 for group in groups[:-1]] + groups[-1:])


def field(number: int, value: int | str | bytes) -> bytes:
    """Encodes one Protobuf field. A message is the concatenation of its fields."""
    if isinstance(value, int):
        return varint(number << 3) + varint(value)
    content = value.encode() if isinstance(value, str) else value
    return varint(number << 3 | 2) + varint(len(content)) + content


def fields(message: bytes) -> dict[int, bytes]:
    return {each.field_number: each.data for each in UnknownFieldSet(Empty.FromString(message))}


def resource(domain: str, routes: dict[str, tuple[str, str, int]]) -> bytes:
    """Encodes a RateLimitConfig in an Any. As in Envoy Gateway, each rule is nested in a descriptor for its route."""
    config = field(1, domain) + field(2, domain)
    for route, (value, unit, amount) in routes.items():
        rule = field(1, "rule-0") + field(2, value) + field(3, field(1, UNITS[unit]) + field(2, amount))
        config += field(3, field(1, route) + field(2, route) + field(4, rule))
    return field(1, TYPE) + field(2, config)


class SnapshotCache:
    """Like go-control-plane's, it responds whenever a request names another version, so it resends a rejected one."""

    def __init__(self) -> None:
        self.version, self.resources = b"", b""
        self.changed = asyncio.Condition()

    async def set(self, snapshot: dict) -> None:
        async with self.changed:
            self.version = b"%d" % (int(self.version or 0) + 1)
            self.resources = b"".join(field(2, resource(*domain)) for domain in snapshot.items())
            self.changed.notify_all()

    async def _response(self, known: bytes, nonce: int) -> bytes:
        async with self.changed:
            await self.changed.wait_for(lambda: self.version not in (b"", known))
            return field(1, self.version) + self.resources + field(4, TYPE) + field(5, str(nonce))

    async def stream(self, requests: AsyncIterator[bytes], context: grpc.aio.ServicerContext) -> AsyncIterator[bytes]:
        print("connected", context.peer())
        nonce, node = 0, b""
        async for message in requests:
            request = fields(message)
            node = fields(request.get(2, b"")).get(1, node)
            if 6 in request:
                print("rejected", context.peer(), fields(request[6]).get(2))
            is_stale = nonce and request.get(5) != b"%d" % nonce
            if node == NODE and request.get(4) == TYPE and not is_stale:
                nonce += 1
                yield await self._response(request.get(1, b""), nonce)
                print("sent", context.peer(), self.version.decode())


async def main(address: str, certificates: Path) -> None:
    # gRPC servers disconnect a client that pings often. This one does so a ping earlier, so that a short run shows it.
    cache, server = SnapshotCache(), grpc.aio.server(options=[("grpc.http2.max_ping_strikes", 1)])
    methods = {"StreamAggregatedResources": grpc.stream_stream_rpc_method_handler(cache.stream)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(SERVICE, methods)])
    key, chain, authority = ((certificates / name).read_bytes() for name in ("gateway.key", "gateway.crt", "ca.crt"))
    server.add_secure_port(address, grpc.ssl_server_credentials([(key, chain)], authority, require_client_auth=True))
    await server.start()
    while line := await asyncio.to_thread(sys.stdin.readline):
        await cache.set(json.loads(line))


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], Path(sys.argv[2])))
