//! Tuning constants of usage estimates, each with its unit and the workload or reason that chose it.
//!
//! The workloads are in `tests/reserve.rs` and `tests/waits.rs` (docs/decisions/0028, 0046 and 0047). Add a constant
//! only with a workload that it was not tuned on.

/// Divisor of the limit: with `reserve: auto`, a request of at most 5% reserves its upper bound, because reserving less
/// would gain little. Workload: responses of 50 to 250 tokens with `max_tokens` of 300, under a limit of 10,000.
pub(super) const SMALL: u64 = 20;

/// Divisor of the limit: before anything is learned, a large request's output is estimated at no more than 2%.
/// Workload: 30 simultaneous chats at a new fleet with a limit of 4,000.
pub(super) const AT_FIRST: u64 = 50;

/// Tokens of that first estimate, at most. Workload: chats with a median output of 130 tokens, most of which are shorter.
pub(super) const FIRST_OUTPUT: u64 = 500;

/// Divisor of the limit: input that only the upstream sees is estimated at no more than a third. Workload: one long
/// conversation with `previous_response_id`, which must not block all others.
pub(super) const UNSEEN: u64 = 3;

/// Divisor of an estimated prompt: it may exceed the limit by 20% of itself and is still tried, because estimates are
/// a little above the mean. Not tuned on a workload.
pub(super) const DOUBT: u64 = 5;

/// Divisor of a caller's limit: while 10% of it is left, a request that reserves an estimate is admitted even if the
/// estimate is larger. So a caller that sends one request at a time reaches 90% with requests of any size.
pub(super) const LAST_PART: u64 = 10;

/// Output tokens of one choice that a hang-up costs a deployment at most. Few models generate more, and one request with
/// an absurd `max_tokens` must not use up everybody's limit.
pub(super) const LONGEST_OUTPUT: u64 = 128_000;

/// Responses that are remembered. Workload: 8% of responses are 80 times as long as the others.
pub(super) const HISTORY: usize = 1_000;

/// Responses that must be known before their 90th percentile is used. Not tuned on a workload.
pub(super) const MIN_HISTORY: usize = 20;

/// Responses between two updates of the percentile. It spreads the cost of an update and was not tuned on a workload.
pub(super) const RELEARN_EVERY: u64 = 16;

/// Responses that the first estimate counts as until the history is full. Workload: a new fleet's first window, in
/// which the short responses end first.
pub(super) const GUESSED: f64 = 4.0;

/// The prompt size of each of those responses, in the unit of its kind (bytes for text). Workload: coding agents, whose
/// first real prompts must outweigh it.
pub(super) const GUESSED_PROMPT: f64 = 1_000.0;

/// Mean output tokens assumed before any response has ended. Workload: a burst at a new fleet. It is low, because a
/// waiting request can still be rejected when more is known.
pub(super) const FIRST_MEAN_OUTPUT: u64 = 16;

/// Prompt tokens per token of the prompt's upper bound, assumed at the same time and low for the same reason.
pub(super) const FIRST_MEAN_DENSITY: f64 = 0.2;

/// Tokens per byte of text before any is learned. English and code have 0.25, Chinese and Japanese up to 0.5.
pub(super) const TOKENS_PER_BYTE: f64 = 0.3;

/// Tokens per byte of a file before any is learned. A PDF has 0.004 to 0.2 per byte of its base64.
pub(super) const TOKENS_PER_FILE_BYTE: f64 = 0.05;

/// The fraction of a prompt that one kind of content must exceed to be learned from it. Errors in the other kinds would
/// hide a smaller part. Workload: prompts that mix text with images or documents.
pub(super) const DOMINANT_KIND: f64 = 0.75;
