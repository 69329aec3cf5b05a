"""The state of the cluster's DNS cache."""

import socket
import struct

from shell import wait_for
from traffic import HOST

TTL = 30


def remaining_ttl(name: str) -> int:
    """Returns the TTL of the name's first A record, or 0 if the cluster's DNS server returns none."""
    labels = b"".join(bytes([len(label)]) + label.encode() for label in name.split("."))
    query = struct.pack("!6H", 1, 0x100, 1, 0, 0, 0) + labels + struct.pack("!B2H", 0, 1, 1)
    with socket.socket(type=socket.SOCK_DGRAM) as server:
        server.settimeout(5)
        server.sendto(query, (HOST, 53))
        try:
            response = server.recv(4096)
        except TimeoutError:
            return 0
    if response[6:8] == b"\0\0":
        return 0
    record = response[len(query) :]
    name_length = 2 if record[0] >= 0xC0 else len(labels) + 1  # A compression pointer, or the name again.
    return struct.unpack_from("!I", record, name_length + 4)[0]


def wait_for_refresh(name: str) -> None:
    """Returns just after the cache has stored a new response, which then hides new pods for the longest time."""
    wait_for(f"a fresh DNS response for {name}", lambda: remaining_ttl(name) >= TTL - 1, interval=0.5)
