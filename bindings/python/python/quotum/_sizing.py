"""The size of the request that LiteLLM sends to a deployment, which can be larger than its client's (docs/decisions/0110).

The deployment filter knows a deployment's own parameters, and the MCP tools that the same key has recently got. Anything
else shows only in the last hook, which reserves again if the request has grown.
"""

from __future__ import annotations

import json
import math
import time
from collections import OrderedDict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from . import _private, _request_body, _websocket
from ._denied import Denied
from ._quotum import Body, Pod

__all__ = ["Group", "Size", "Sizer", "remember_mcp_tools", "rooms", "with_most_room"]

_MAXIMUMS = ("max_tokens", "max_completion_tokens", "max_output_tokens", "n_predict")
_CHOICES = ("n", "n_cmpl", "best_of")

# For how many seconds, and for how many pairs of a key and its MCP servers, the servers' tools are remembered.
_MCP_TOOLS_LIFETIME = 60.0
_MAX_MCP_TOOL_LISTS = 256


class _McpTools(NamedTuple):
    tools: list[Any]
    expires: float


_mcp_tools: OrderedDict[str, _McpTools] = OrderedDict()


class Size:
    """A request as the pod measures it, and the figures that tell whether another version of it is larger."""

    def __init__(self, api: str, fields: dict[str, Any], bodies: _request_body.Cache) -> None:
        self.api = api
        self._fields = fields
        self._bodies = bodies
        self._body: Body | None = None
        self._snapshot = _request_body.snapshot_of(fields)
        self.length = _text_length(fields, self._snapshot)
        # Zero if the request has no maximum.
        self.maximum = _largest(fields, _MAXIMUMS) * (_largest(fields, _CHOICES) or 1)

    @property
    def body(self) -> Body:
        if self._body is None:
            self._body = self._bodies.serialize(self._fields, self._snapshot)
        return self._body

    def exceeds(self, reserved: Size) -> bool:
        # The arguments of an unknown API include the deployment's address and similar ones, which cost no tokens.
        has_more_text = self.length > reserved.length and self.api not in ("other", "rerank")
        return has_more_text or self.maximum > reserved.maximum


def _is_number(value: object) -> bool:
    """Numbers and booleans, such as `temperature`, add no text to a prompt."""
    return isinstance(value, (int, float))


def _text_length(fields: dict[str, Any], snapshot: bytes | None) -> int:
    """Returns a length that grows with a request's text, and not with its numbers or its model's name."""
    numbers = {name: value for name, value in fields.items() if _is_number(value)}
    if snapshot is None:
        return len(repr({name: value for name, value in fields.items() if name not in numbers and name != "model"}))
    return len(snapshot) - len(_request_body.snapshot_of(numbers) or b"")


def _largest(fields: Mapping[str, Any], names: Iterable[str]) -> int:
    values = [fields.get(name) for name in names]
    return max((value for value in values if isinstance(value, int)), default=0)


class Group(NamedTuple):
    """The deployments that get the same request, by name."""

    size: Size
    deployments: dict[str, Any]


@dataclass(frozen=True)
class Sizer:
    """Sizes one call, from the arguments of one of LiteLLM's hooks."""

    model: str
    kwargs: Mapping[str, Any]
    messages: list[Any] | None
    bodies: _request_body.Cache
    embeds: bool = False

    def as_given(self) -> Size:
        """Returns the size of the arguments as they are."""
        return self._size({}, self.kwargs.get("tools"))

    def at(self, deployment: Mapping[str, Any]) -> Size:
        """Returns the size that the call is expected to have when LiteLLM sends it to a deployment."""
        own = _request_body.own_fields(deployment, self.kwargs)
        return self._size(own, _known_mcp_tools(self.kwargs) or self.kwargs.get("tools"))

    def groups(self, deployments: Mapping[str, Any], are_alike: bool = False) -> list[Group]:
        """Groups deployments by the text and the maximum that they add to the call. Those that `are_alike` add the same."""
        if are_alike and deployments:
            return [Group(self.at(next(iter(deployments.values()))), dict(deployments))]

        groups: dict[str, Group] = {}
        for name, deployment in deployments.items():
            own = _request_body.own_fields(deployment, self.kwargs)
            added = repr([(field, it) for field, it in own.items() if not _is_number(it) or field in _MAXIMUMS + _CHOICES])
            if added not in groups:
                groups[added] = Group(self.at(deployment), {})
            groups[added].deployments[name] = deployment
        return list(groups.values())

    def largest(self, deployments: Mapping[str, Any]) -> Size:
        """Returns the size at the deployment that allows the most output."""
        sizes = [group.size for group in self.groups(deployments)] or [self.at({})]
        return max(sizes, key=lambda size: (size.maximum, size.length))

    def _size(self, defaults: Mapping[str, Any], tools: Any) -> Size:
        kwargs, messages = self.kwargs, self.messages
        socket = _websocket.current.get()
        if socket is not None and "websocket" in kwargs:
            # A WebSocket is sized by its first turn.
            kwargs, messages = socket.first or {"input": ""}, None
        elif defaults or tools is not kwargs.get("tools"):
            kwargs = {**kwargs, "tools": tools, **defaults}

        api, fields = _request_body.fields_of(self.model, kwargs, messages, self.embeds)
        return Size(api, fields, self.bodies)


def _mcp_key(kwargs: Mapping[str, Any]) -> str | None:
    """Returns what decides the tools that LiteLLM gets from its MCP servers for a call, or None if it names no server."""
    tools = kwargs.get("tools")
    if not isinstance(tools, list) or not any(isinstance(tool, Mapping) and tool.get("type") == "mcp" for tool in tools):
        return None
    return str(hash((_private.key_of(kwargs), _private.route(kwargs), json.dumps(tools, default=str))))


def _known_mcp_tools(kwargs: Mapping[str, Any]) -> list[Any] | None:
    key = _mcp_key(kwargs)
    known = _mcp_tools.get(key) if key else None
    return known.tools if known is not None and time.monotonic() < known.expires else None


def remember_mcp_tools(announced: Mapping[str, Any], sent: Mapping[str, Any]) -> None:
    """Remembers the tools with which LiteLLM has replaced a call's MCP servers."""
    key = _mcp_key(announced)
    if key is None or _mcp_key(sent) == key:
        return

    _mcp_tools.pop(key, None)
    _mcp_tools[key] = _McpTools(list(sent.get("tools") or ()), time.monotonic() + _MCP_TOOLS_LIFETIME)
    if len(_mcp_tools) > _MAX_MCP_TOOL_LISTS:
        _mcp_tools.popitem(last=False)


async def rooms(pod: Pod, groups: Sequence[Group], asker: tuple[str | None, str | None], waits: bool) -> list[str]:
    """Returns the deployments that have room. A single group without any raises Denied, unless the call `waits`."""
    names: list[str] = []
    for size, deployments in groups:
        names += await pod.room([list(deployments)], size.api, size.body, *asker, waits or len(groups) > 1)
    return names


async def with_most_room(
    pod: Pod,
    groups: Sequence[Group],
    order: Sequence[str],
    asker: tuple[str | None, str | None],
    has_reserved: Callable[[Iterable[str]], bool],
) -> Group:
    """Returns the group of the first deployment in `order` that has room, or else the group that has room first."""
    if len(groups) == 1:
        return groups[0]

    room = await rooms(pod, groups, asker, waits=True)
    for name in order:
        if name in room or has_reserved([name]):
            return next(group for group in groups if name in group.deployments)

    delays = [await _delay(pod, group, asker) for group in groups]
    return groups[delays.index(min(delays))]


async def _delay(pod: Pod, group: Group, asker: tuple[str | None, str | None]) -> float:
    try:
        await rooms(pod, [group], asker, waits=False)
    except Denied as denied:
        return math.inf if denied.retry_after is None else denied.retry_after
    return 0.0
