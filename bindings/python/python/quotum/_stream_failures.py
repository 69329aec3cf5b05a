"""The settlement of a stream that fails while LiteLLM reads it, or that gets no log event of its own (docs/decisions/0115).

Invariant: a stream belongs to the attempt that was being sent when it was opened. Its failure never ends a later one.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import litellm

from . import _caller_limits, _private, _settlement, _unreserved
from ._payment import Payment
from ._quotum import Answer, Pod

__all__ = ["Progress", "SentAttempt", "attach", "attempt_of", "guarded", "is_watched", "start_round", "supersede"]

_log = logging.getLogger("quotum")

# The attribute of LiteLLM's logging object that holds the latest attempt. All tasks of a call share that object.
_ATTRIBUTE = "_quotum_attempt"
# Carried to the log event: the number of the reservation whose stream is being watched.
_WATCHED = "quotum_watched"

# How many of a stream's latest usage reports are kept. LiteLLM may add empty ones after the provider's last.
_LAST_REPORTS = 3


@contextlib.contextmanager
def guarded() -> Iterator[None]:
    """Keeps an error of quotum's from replacing the provider's."""
    try:
        yield
    except Exception:
        _log.exception("Cannot settle a stream. Its full reservation stays charged.")


class Progress(NamedTuple):
    """What a provider has sent before its stream failed."""

    # The generated text, reasoning and tool arguments.
    text: str = ""
    # The usage that the provider has reported. Its output may lag behind the text.
    usage: _unreserved.Tokens | None = None

    def has_output(self) -> bool:
        # Anthropic reports one output token before it has generated any.
        return bool(self.text) or (self.usage is not None and self.usage[2] > 1)


class SentAttempt:
    """An attempt's reservations at its deployment and in its caller's limits, and the streams that it has opened."""

    def __init__(
        self, pod: Pod, log: Any, number: int | None, payment: Payment | None, on_error: Callable[[BaseException], None]
    ) -> None:
        """`on_error` gets the provider's error while the reservations are still open."""
        self._pod = pod
        self._number = number
        self._payment = payment
        self._on_error = on_error
        self._event = log.model_call_details
        self.trace_id = getattr(log, "litellm_trace_id", None)
        # Older versions of LiteLLM leave an earlier attempt's count in the log entry.
        self._earlier_count = _private.partial_usage(self._event)
        self._streams: list[Callable[[], Progress | None]] = []
        self._is_over = False
        # Whether one of the streams will call `end_stream`.
        self.reports_end = False
        self._read_usage: Callable[[], Any] | None = None
        # The usage objects that the provider has sent, and the id of the stream that has read them.
        self._reports: list[Any] = []
        self._reporter: int | None = None
        self._event[_settlement.REPORTS] = self._reports
        self._is_complete = False

    def add_stream(self, read_progress: Callable[[], Progress | None]) -> None:
        """`read_progress` returns None if the stream no longer exists."""
        self._streams.append(read_progress)
        self._event[_WATCHED] = self._number

    def note_usage(self, stream: object, usage: object) -> None:
        """Keeps a report of the provider's. If LiteLLM nests streams, the first to get one reads the provider."""
        self._reporter = self._reporter or id(stream)
        if self._reporter == id(stream):
            self._reports.append(usage)
            # Some providers report in every chunk. The first report has the prompt, and the last ones have the rest.
            del self._reports[1:-_LAST_REPORTS]

    def fail(self, error: BaseException | None) -> None:
        """Settles an attempt whose stream has failed. Without an error, LiteLLM has dropped it for another reason."""
        if self._streams:
            self.abort(error)

    @guarded()
    def abort(self, error: BaseException | None) -> None:
        """Like `fail`, but also for an attempt that is still waiting for its stream."""
        # The log event settles a stream that its client has left.
        if self._is_over or _private.has_hung_up(self._event):
            return
        self._is_over = True

        progress = self._progress() or Progress()
        self._event[_settlement.FAILED_STREAMS] = (*self._failed_streams(), progress.usage)
        if error is not None:
            self._on_error(error)
        if self._number is not None:
            self._settle_deployment(self._number, error, progress)
        if self._payment is not None and not self._payment.is_used:
            self._settle_caller(self._payment, error, progress)

    def request_failed(self, error: BaseException) -> None:
        """Handles a request's final error. It need not be the provider's: a guardrail may reject a complete stream."""
        if _caller_limits.is_hang_up(error):
            return
        if self._is_complete and self._reports and not _settlement.has_rounds(self._event):
            self._settle_complete_stream()
        self.fail_if_empty(error if _settlement.may_have_generated(error) else None)

    @guarded()
    def _settle_complete_stream(self) -> None:
        self.settle(Answer(self._reports, self._output()))

    def _output(self) -> dict[str, str]:
        """Returns the streamed text as a response. A stream that no longer exists is taken to have had some."""
        progress = self._progress()
        return {"content": "." if progress is None else progress.text}

    def settle(self, answer: Answer) -> None:
        """Settles a complete answer for which LiteLLM will log no success."""
        if self._is_over:
            return
        self._is_over = True

        if self._number is not None:
            self._pod.answered(self._number, answer)
        if self._payment is not None:
            _settlement.settle_callers(self._pod, self._payment.held, answer)
            self._payment.is_used = True

    @guarded()
    def fail_if_empty(self, error: BaseException | None) -> None:
        progress = None if self._is_over else self._progress()
        if progress is not None and not progress.has_output():
            self.fail(error)

    @guarded()
    def complete(self) -> None:
        """Notes a stream's last event. It settles one that follows a failed one, because LiteLLM 1.106 logs only one."""
        self._is_complete = True
        if self._reports and self._failed_streams():
            self._settle_complete_stream()

    def end_stream(self, read_usage: Callable[[], Any]) -> None:
        """Notes that the provider's stream is complete. `read_usage` returns None if its usage is unknown."""
        self._is_complete = True
        self._read_usage = self._read_usage or read_usage
        self._settle_round()

    def precede_round(self) -> None:
        """Handles a further announcement of the call. Unless this attempt has failed, that is another round."""
        if self.reports_end and not self._is_over:
            self._event[_settlement.STREAMED_ROUNDS] = True
            self._settle_round()

    @guarded()
    def _settle_round(self) -> None:
        """Settles a complete stream if its call has several rounds. The next round may start before or after its end."""
        if self._is_over or self._read_usage is None or not _private.carried(self._event, _settlement.STREAMED_ROUNDS):
            return
        self._is_over = True

        answer = Answer(self._reports or [self._read_usage()], self._output())
        if self._number is not None:
            self._pod.answered(self._number, answer)
        if self._payment is not None:
            self._payment.settle_round(answer.tokens)

    def _failed_streams(self) -> tuple[_unreserved.Tokens | None, ...]:
        return _private.carried(self._event, _settlement.FAILED_STREAMS) or ()

    def _progress(self) -> Progress | None:
        """Returns the progress of the most advanced stream, because LiteLLM nests them. None if it is unknown."""
        found = [progress for read_progress in self._streams if (progress := read_progress()) is not None]
        best = max(found, key=lambda progress: (len(progress.text), progress.usage is not None), default=None)
        is_complete = len(found) == len(self._streams)
        return best if is_complete or (best is not None and best.has_output()) else None

    def _usage(self, progress: Progress) -> _unreserved.Tokens | None:
        count = _private.partial_usage(self._event)
        return progress.usage or (None if count is self._earlier_count else _unreserved.tokens_of(count))

    def _settle_deployment(self, number: int, error: BaseException | None, progress: Progress) -> None:
        if not progress.has_output():
            outcome = "failed" if error is None else _settlement.outcome(error)
            self._pod.ended(number, outcome)
            return

        usage = self._usage(progress)
        if usage is None or not usage[0]:
            self._pod.incomplete(number, None, 0, None, _size(progress.text))
            return

        prompt, cached, completion, _ = usage
        # LiteLLM's counter can be turned off. Most tokens are longer than two bytes.
        counted = litellm.token_counter(text=progress.text) or _size(progress.text) // 2
        completion = max(completion, counted)
        self._pod.used(number, prompt, completion, prompt + completion, cached)

    def _settle_caller(self, payment: Payment, error: BaseException | None, progress: Progress) -> None:
        payment.is_used = True
        if progress.has_output() or (error is not None and _settlement.may_have_generated(error)):
            payment.charge_failure(error, self._usage(progress), _size(progress.text))
        else:
            _caller_limits.end(self._pod, payment.held, "rejected")


def _size(text: str) -> int:
    return len(text.encode(errors="replace"))


def attach(log: Any, attempt: SentAttempt | None) -> None:
    """Makes an attempt the owner of the streams that are opened with this logging object from now on."""
    setattr(log, _ATTRIBUTE, attempt)


def attempt_of(log: Any) -> SentAttempt | None:
    return getattr(log, _ATTRIBUTE, None)


def start_round(kwargs: Mapping[str, Any]) -> None:
    """Lets each stream settle its own round, if this request follows a stream and LiteLLM will log only one of them.

    That one log event has the usage of one round, and the reservations of whichever round is the latest by then.
    """
    attempt = attempt_of(kwargs.get("litellm_logging_obj"))
    if attempt is not None and not _private.sums_rounds():
        attempt.precede_round()


def supersede(kwargs: Mapping[str, Any]) -> None:
    """Ends the stream that a call's next attempt replaces. The router may drop a stream that has raised no error."""
    attempt = attempt_of(kwargs.get("litellm_logging_obj"))
    if attempt is not None:
        attempt.fail(litellm.Timeout("LiteLLM has given up on the stream", model="", llm_provider=""))


def is_watched(event: Mapping[str, Any], number: int) -> bool:
    """Whether a reservation's stream reports its own failure."""
    return bool(_private.carried(event, _WATCHED) == number)
