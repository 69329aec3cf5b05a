"""The reservations of a request that LiteLLM has delayed after its last hook that can reject."""

from __future__ import annotations

import math
from collections.abc import Sequence

from ._caller_limits import Held
from ._quotum import Pod
from ._settlement import Attempt

__all__ = ["move_reservations"]


def move_reservations(pod: Pod, attempt: Attempt | None, paying: Sequence[Held]) -> None:
    """Charges a request that is being written to the current windows of its deployment and its caller."""
    late_number = 0
    if attempt is not None and attempt.sent and attempt.is_late():
        late_number = attempt.number
        attempt.until = math.inf

    # Only the pod knows the windows of a caller's reservation, because it may have renewed it in a queue.
    if late_number or paying:
        pod.late(late_number, [held.number for held in paying])
