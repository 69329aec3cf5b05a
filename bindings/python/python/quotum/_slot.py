"""The context manager for a limit on requests in flight."""

from __future__ import annotations

from ._quotum import HeldSlot, SlotSource


class Slot:
    """The result of `Limiter.slot` and `Caller.slot`. Each `with` or `async with` block holds one slot.

    Entering raises `Denied` if no slot becomes free in time. Like a semaphore, the object can be shared by threads and
    tasks.
    """

    __module__ = "quotum"

    def __init__(self, source: SlotSource) -> None:
        self._source = source
        self._held: list[HeldSlot] = []

    def __enter__(self) -> None:
        self._held.append(self._source.acquire())

    def __exit__(self, *error: object) -> None:
        self._held.pop().release()

    async def __aenter__(self) -> None:
        # The future has no name, so that a cancellation after it has completed drops it, and its slot with it.
        self._held.append(await self._source.acquire_async())

    async def __aexit__(self, *error: object) -> None:
        self.__exit__()
