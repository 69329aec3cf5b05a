"""The result of `acquire_async`."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from ._quotum import Permit


class Acquiring(asyncio.Future["Permit"]):
    """A future of a permit that also works in `async with`."""

    async def __aenter__(self) -> Permit:
        return await self

    async def __aexit__(self, *error: object) -> None:
        self.result().__exit__(None, None, None)
