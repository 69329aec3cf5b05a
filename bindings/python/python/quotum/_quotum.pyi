"""The types of the native module."""

from __future__ import annotations

from asyncio import Future
from collections.abc import Awaitable, Iterable, Mapping
from os import PathLike
from types import TracebackType
from typing import Any, Literal, TypeAlias, TypedDict, TypeVar, final

from ._acquiring import Acquiring
from ._slot import Slot

__all__ = ["Caller", "Callers", "Limiter", "Permit", "Quota", "Standing"]

_Client = TypeVar("_Client")
_Unit = Literal["tokens", "requests", "input_tokens", "output_tokens", "usd"]
# An int, or a float if the unit is "usd". With `Any`, code that counts tokens can still treat it as an int.
_Amount: TypeAlias = int | Any

class _Limits(TypedDict, total=False):
    tpm: int
    rpm: int
    itpm: int
    otpm: int
    tpd: int
    rpd: int
    max_parallel_requests: int
    provider: str

class _Class(TypedDict, total=False):
    weight: int
    guaranteed: str

class _Elastic(TypedDict):
    elastic: float

@final
class Quota:
    """An amount of a unit per window.

    `kind` is "fixed" (aligned windows), "sliding" (in every interval as long as the window; `parts`
    1 to 12, default 4), "bucket" (refilled continuously, at most `burst` at once) or "day" (calendar days in
    `time_zone`, such as "Europe/Berlin"; UTC by default). `window` is in seconds; a day needs none. With
    `at_once=False`, or by default with `lost_pods="keep"`, a window of 20 minutes or more is released gradually.
    `==` ignores `at_once`. Raises ValueError for what cannot be kept.
    `burst` defaults to `amount`, or to less in a small limit that then serves more. A bucket of dollars requires it.

    Per-caller limits can also have the calendar kinds "week" (from Monday), "month" and "year", and the unit "usd".
    Then `amount` and `burst` are dollars, and the window must be longer than a minute.
    """

    def __init__(
        self,
        unit: _Unit,
        amount: float,
        window: float = 60.0,
        kind: Literal["fixed", "sliding", "bucket", "day", "week", "month", "year"] = "fixed",
        *,
        parts: int | None = None,
        burst: float | None = None,
        time_zone: str | None = None,
        at_once: bool | None = None,
    ) -> None: ...
    @property
    def unit(self) -> _Unit: ...
    @property
    def amount(self) -> _Amount: ...
    @property
    def window(self) -> float:
        """Seconds."""

@final
class Standing:
    """Where one quota stands in the running window, as this replica knows it."""

    @property
    def quota(self) -> Quota: ...
    @property
    def limit(self) -> _Amount:
        """What the window lets through, over all replicas."""
    @property
    def used(self) -> _Amount:
        """Reserved and not refunded, over all replicas, as known here. For a bucket, what has yet to be refilled."""
    @property
    def remaining(self) -> _Amount:
        """What the fleet can still spend, as far as this replica knows. For a bucket, what it can spend now."""
    @property
    def margin(self) -> _Amount:
        """What cannot be spent here now: peers hold it, or it is out of reach."""
    @property
    def spendable(self) -> _Amount:
        """What this replica may spend without asking anybody."""
    @property
    def vested(self) -> _Amount:
        """What the window lets through by now; windows longer than ten minutes do so in instalments."""
    @property
    def resets_in(self) -> float:
        """Seconds until the window ends, or until a bucket is full."""

@final
class Permit:
    """A reservation. Settle it with what was used, or refund it, once.

    What is neither settled nor refunded stays charged: the request may have reached the upstream.
    `with` and garbage collection do no more than forget it.
    """

    @property
    def deployment(self) -> str: ...
    @property
    def tokens(self) -> int:
        """What was reserved."""
    @property
    def usd(self) -> float | None:
        """The dollars that were reserved, or None if the request had no cost."""
    @property
    def waited(self) -> float:
        """Seconds for which the request was parked."""
    @property
    def settled(self) -> bool: ...
    def settle(
        self,
        tokens: int | None = None,
        *,
        input_tokens: int | None = None,
        output_tokens: int | None = None,
        usd: float | None = None,
    ) -> None:
        """Replace the estimate by what was used. RuntimeError if it is settled already.

        Pass `usd` exactly if the permit reserved dollars.
        """
    def refund(self) -> None:
        """Give everything back: the request never reached the upstream."""
    def __enter__(self) -> Permit: ...
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None: ...
    def __aenter__(self) -> Awaitable[Permit]: ...
    def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> Awaitable[None]: ...

@final
class Callers:
    """The limits that each of some callers has: `limiter.callers("user", {"rpm": 30})`."""

    def caller(self, *values: str) -> Caller:
        """The caller with these values, in the template's order. Keep it while its requests come: they are hashed here."""

@final
class Caller:
    """One caller. What it reserves is a `Permit` whose `deployment` says `each user`, and never who it was.

    If the caller has a budget, every reservation needs `usd`: the most that the request can cost, in dollars.
    """

    def try_acquire(
        self,
        tokens: int | None = None,
        *,
        input_tokens: int | None = None,
        output_tokens: int | None = None,
        requests: int = 1,
        usd: float | None = None,
    ) -> Permit:
        """Reserve if this replica has the caller's rights; never waits for other pods. Raises Denied."""
    def acquire(
        self,
        tokens: int | None = None,
        *,
        input_tokens: int | None = None,
        output_tokens: int | None = None,
        requests: int = 1,
        usd: float | None = None,
    ) -> Permit:
        """Reserve, and wait for the replica that has the caller's rights, without the GIL. Raises Denied."""
    def acquire_async(
        self,
        tokens: int | None = None,
        *,
        input_tokens: int | None = None,
        output_tokens: int | None = None,
        requests: int = 1,
        usd: float | None = None,
    ) -> Acquiring:
        """As `acquire`, for `await` or `async with`. Cancelled, it holds nothing."""
    def slot(self, *, wait: float | None = None) -> Slot:
        """Hold one of the caller's `max_parallel_requests` slots for a `with` or `async with` block.

        Entering raises Denied if all are in use. It queues only if `wait` is given, in seconds.
        """
    def standing(self) -> list[Standing]:
        """Where each of the caller's limits stands in the running window."""
    def standings(self) -> list[Standing]:
        """The same as `standing`."""

@final
class Limiter:
    """One limiter for all deployments of a process.

    `deployments` maps ids to limits: `{"tpm": 100_000, "rpm": 600}` per minute, `tpd` and `rpd` per UTC day,
    or one or several `Quota`. `mode` is "strict", "observe" (counts, never refuses) or `{"elastic": 0.05}`. `wait` is how
    long `acquire` waits for quota, `edge` how close to a border between two windows a reservation must fit
    into both, in seconds. Raises ValueError for limits that cannot be kept.

    `preset` (QUOTUM_PRESET) selects the defaults of `wrap`'s `reserve` and of `join()`.

    `{"max_parallel_requests": 8}` limits requests in flight, alone or with quotas. `slot` and `wrap` enforce it.

    `classes` maps names to weights, by which they share each deployment. A request names its class with `priority`.
    A weight reserves a share only for a class with recent traffic. `{"weight": 9, "guaranteed": "50%"}` also gives a
    class a fixed share that is never lent to others.

    After `join()` all workers of a pod share it, also forked ones. Without `join()` its rights belong to the process that
    reserves first.
    """

    def __init__(
        self,
        deployments: Mapping[str, _Limits | Quota | Iterable[_Limits | Quota]],
        *,
        mode: Literal["strict", "observe"] | _Elastic | None = None,
        wait: float = 5.0,
        edge: float = 0.05,
        classes: Mapping[str, int | _Class] | None = None,
        preset: Literal["whole_limit", "never_exceed"] | None = None,
    ) -> None: ...
    def wrap(
        self,
        client: _Client,
        deployment: str | None = None,
        *,
        priority: str | None = None,
        reserve: Literal["auto", "bound", "learned"] | None = ...,
        stream_options: bool = True,
    ) -> _Client:
        """Return a copy of an OpenAI or Anthropic client whose requests are estimated, reserved and settled.

        It also takes those SDKs' `DefaultHttpxClient` and `DefaultAsyncHttpxClient`, for frameworks.
        Without `deployment`, a request's `model` is the id of its deployment. A rejected request raises `Denied`,
        which is also the SDK's `RateLimitError`. Set `stream_options=False` for a provider that rejects that field.
        """
    def try_acquire(
        self,
        deployment: str,
        tokens: int | None = None,
        *,
        input_tokens: int | None = None,
        output_tokens: int | None = None,
        requests: int = 1,
        priority: str | None = None,
    ) -> Permit:
        """Reserve from this pod's own rights; never waits for other pods. Raises Denied."""
    def acquire(
        self,
        deployment: str,
        tokens: int | None = None,
        *,
        input_tokens: int | None = None,
        output_tokens: int | None = None,
        requests: int = 1,
        priority: str | None = None,
    ) -> Permit:
        """Reserve, and wait up to `wait` for rights from peers, without the GIL. Raises Denied."""
    def acquire_async(
        self,
        deployment: str,
        tokens: int | None = None,
        *,
        input_tokens: int | None = None,
        output_tokens: int | None = None,
        requests: int = 1,
        priority: str | None = None,
    ) -> Acquiring:
        """As `acquire`, for `await` or `async with`. Cancelled, it holds nothing."""
    def slot(self, deployment: str, *, wait: float | None = None) -> Slot:
        """Hold one of the deployment's `max_parallel_requests` slots for a `with` or `async with` block.

        Entering queues for up to `wait` seconds, by default the limiter's, and then raises Denied.
        """
    def callers(
        self, each: str, limits: _Limits | Quota | Iterable[_Limits | Quota], *, at_most: int | None = None
    ) -> Callers:
        """Give each caller of a kind these limits, over all replicas: `each` names the kind, as "user and model".

        Windows of every kind, from a second to 366 days, and budgets such as `Quota("usd", 200, kind="month")`.
        There is room for `at_most` callers a window (100,000). Call it before `join`.
        Raises ValueError for limits that cannot be kept.
        """
    def standing(self, deployment: str) -> list[Standing]:
        """Where each quota of the deployment stands in the running window."""
    def standings(self, deployment: str) -> list[Standing]:
        """The same as `standing`."""
    @property
    def deployments(self) -> list[str]:
        """The ids, in order."""
    @property
    def ready(self) -> bool:
        """Whether this replica may take traffic: it is alone, or knows its peers."""
    def join(
        self,
        *,
        seeds: Iterable[str] | None = None,
        listen: str | None = None,
        advertise: str | None = None,
        cluster: str | None = None,
        node: str | None = None,
        key_file: str | None = None,
        insecure: bool = False,
        interval: float | None = None,
        patience: float | None = None,
        on_silence: Literal["fair_share", "closed"] | None = None,
        first_window: Literal["admit", "wait"] | None = None,
        state_dir: str | PathLike[str] | None = None,
        lost_pods: Literal["keep", "reclaim", "failover"] | None = None,
    ) -> None:
        """Join the other workers of this pod, and the fleet. Call it before the first reservation.

        What is not passed is taken from QUOTUM_SEEDS, QUOTUM_GOSSIP_LISTEN, QUOTUM_GOSSIP_ADVERTISE, QUOTUM_CLUSTER,
        QUOTUM_NODE, QUOTUM_GOSSIP_KEY_FILE, QUOTUM_PATIENCE, QUOTUM_ON_SILENCE, QUOTUM_FIRST_WINDOW and QUOTUM_STATE_DIR.
        QUOTUM_GOSSIP_INTERVAL, QUOTUM_PODS, QUOTUM_ABSENT_FOR and QUOTUM_ADMIN_LISTEN are read too.
        Without seeds there are no other pods.
        By default the other pods take over a silent pod's share of rate limits and slots, which a partition can spend twice.
        `lost_pods="keep"` (QUOTUM_LOST_PODS) leaves that share unused, and "reclaim" later takes over its budgets too.
        With `state_dir` a process that starts after a crash continues with what was left of the running windows.
        Raises ValueError for settings that cannot be used, OSError for a port that another program has.
        """
    def leave(self, timeout: float = 10.0) -> bool:
        """Hand the rights over and leave; False if peers did not answer within `timeout` seconds.

        The pod's other workers continue. A process that exits or gets SIGTERM leaves by itself.
        """
    def leave_async(self, timeout: float = 10.0) -> Awaitable[bool]: ...
    def __enter__(self) -> Limiter: ...
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None: ...
    def __aenter__(self) -> Awaitable[Limiter]: ...
    def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> Awaitable[None]: ...

@final
class Gate:
    """The limiter and the settings of a wrapped client. Internal."""

    def reserve(self, host: str, endpoint: str, content_type: str, body: bytes, model: str | None) -> Exchange: ...
    def reserve_async(self, host: str, endpoint: str, content_type: str, body: bytes, model: str | None) -> Awaitable[Exchange]: ...

@final
class Exchange:
    """One request of a wrapped client, with its reservation. Internal."""

    @property
    def until(self) -> float: ...
    @property
    def has_provider(self) -> bool: ...
    def adapt(self, status: int, headers: dict[str, str], refusal: str | None) -> None: ...
    def body_with_usage(self) -> bytes | None: ...
    def broke(self) -> None: ...
    def late(self) -> None: ...
    def set_sent(self, is_sent: bool) -> None: ...
    def respond(self, status: int, content_type: str) -> None: ...
    def read(self, piece: bytes) -> bytes: ...
    def end(self) -> bytes: ...
    def close(self) -> None: ...

@final
class SlotSource:
    """The limit from which a `Slot` acquires. Internal."""

    def acquire(self) -> HeldSlot: ...
    def acquire_async(self) -> Future[HeldSlot]: ...

@final
class HeldSlot:
    """An acquired slot, which is released at the latest when it is garbage-collected. Internal."""

    def release(self) -> None: ...

def end_waiting() -> None: ...
def leave_all() -> None:
    """Make every limiter of this process leave, for a process that ends."""

def stop() -> None:
    """End the background thread, for a process that ends."""

@final
class Body:
    """A request's JSON, which is measured once. Internal."""

    def __init__(self, fields: dict[str, Any]) -> None: ...
    def __bytes__(self) -> bytes: ...

@final
class Answer:
    """The counts that a provider has reported, without those that are missing. Internal."""

    def __init__(self, reports: list[Any], response: object, may_be_running: bool = False) -> None: ...
    @property
    def tokens(self) -> tuple[int, int, int, int] | None: ...
    @property
    def prompt(self) -> int | None: ...
    @property
    def cached(self) -> int: ...
    @property
    def output(self) -> int | None: ...
    @property
    def text_bytes(self) -> int: ...
    @property
    def is_informative(self) -> bool: ...

@final
class StreamTally:
    """The text and the usage in a stream so far. Internal."""

    def __init__(self, api: str) -> None: ...
    def read(self, chunk: bytes) -> None: ...
    @property
    def prompt(self) -> tuple[int, int] | None: ...
    @property
    def text_bytes(self) -> int: ...
    @property
    def has_events(self) -> bool: ...
    @property
    def is_complete(self) -> bool: ...

@final
class Pod:
    """A pod of LiteLLM workers: what `quotum.litellm` stands on. Not for others."""

    MAX_AMOUNT: int
    MAX_PARALLEL_REQUESTS: int
    def __init__(self, repays_overruns: bool | None = None, preset: str | None = None) -> None: ...
    @property
    def is_alone(self) -> bool: ...
    @property
    def is_dry_run(self) -> bool: ...
    @property
    def preset(self) -> str: ...
    @staticmethod
    def check(deployments: str) -> None: ...
    @staticmethod
    def check_terms(deployments: str) -> None: ...
    @staticmethod
    def inferred_counting(deployments: str) -> list[str | None]: ...
    def report(self, report: str) -> None: ...
    def remaining(self, deployments: list[str], payers: str) -> Future[list[dict[str, int]]]: ...
    def set_hints(self, hints: str) -> None: ...
    def declare(self, deployments: str) -> None: ...
    def reserve(
        self,
        levels: list[list[str]],
        api: str,
        body: Body | str,
        priority: str | None = None,
        caller: str | None = None,
        waits: bool = False,
        paid: int | None = None,
        is_probe: bool = False,
        waited: float = 0.0,
        waited_for_caller: float = 0.0,
        payments: list[int] = ...,
    ) -> Future[list[str] | tuple[int, str, float] | tuple[int, str, float, HeldSlot]]: ...
    @property
    def shares_parallel(self) -> bool: ...
    def parallel_limit(self, values: str) -> tuple[int | None, str | None]: ...
    def caller_slot(self, each: str, values: list[str], limit: int) -> Future[HeldSlot]: ...
    def pay(
        self,
        payers: str,
        api: str,
        body: Body | str,
        deployments: list[str] | None = None,
        undeclared_waits: str = "{}",
        waits: bool = False,
        is_probe: bool = False,
        waited: float = 0.0,
        undeclared: str = "{}",
    ) -> Future[Any]: ...
    @staticmethod
    def usage(reports: list[Any]) -> tuple[int, int, int, int] | None: ...
    def room(
        self,
        levels: list[list[str]],
        api: str,
        body: Body | str,
        priority: str | None = None,
        caller: str | None = None,
        waits: bool = False,
    ) -> Future[list[str]]: ...
    def reserve_blocking(self, levels: list[list[str]], api: str, body: Body | str, waits: bool) -> tuple[int, str, float] | tuple[int, str, float, HeldSlot]: ...
    def room_blocking(self, names: list[str], api: str, body: Body | str, waits: bool) -> list[str]: ...
    def charge(self, deployment: str | None, payers: str, tokens: tuple[int, int, int, int]) -> None: ...
    def used(self, id: int, prompt: int, completion: int, total: int, cached: int = 0) -> None: ...
    def answered(self, id: int, answer: Answer) -> None: ...
    def incomplete(self, id: int, prompt: int | None, cached: int, output: int | None, text_bytes: int) -> None: ...
    def told(self, id: int, headers: dict[str, str], refusal: str | None = None) -> None: ...
    def late(self, id: int, paid: list[int] = ...) -> None: ...
    def stopped(self, id: int, text_bytes: int, prompt: int | None) -> None: ...
    def ended(self, id: int, how: Literal["unreported", "rejected", "failed", "unsent", "abandoned"]) -> None: ...
    def status(self) -> str: ...
    def metrics(self) -> str: ...
    def leave(self, timeout: float = 5.0) -> None: ...
    @property
    def seat(self) -> Literal["owner", "guest", "standing"]: ...

def status_command(admin: str | None, as_json: bool, watch: bool, check: bool) -> None: ...
def budget_command(admin: str | None, options: str) -> None: ...
def forget_command(admin: str | None, replica: str | None) -> None: ...
