//! Tuning constants of usage estimates, each with its unit and the workload or reason that chose it.
//!
//! The workloads are in `tests/limiter/scorecard/workloads.rs` (docs/decisions/0028, 0037 and 0079).
//! Add a constant only with a workload that it was not tuned on.

/// Divisor of the limit: `reserve: auto` never reserves an upper bound of more than 5%. Workload: responses of 50 to 250
/// tokens with `max_tokens` of 300, under a limit of 10,000. It also caps slow start's surcharge on a prompt.
pub(super) const SMALL_REQUEST_DIVISOR: u64 = 20;

/// Divisor of the limit: with no usage history, a large request's output is estimated at no more than 2% of the limit.
/// Workload: 30 simultaneous chats at a new fleet with a limit of 4,000. It also caps slow start's surcharge on
/// an output.
pub(super) const FIRST_OUTPUT_DIVISOR: u64 = 50;

/// Divisor of the limit: under a small limit, slow start reserves at most 10% of it for an output. Workload: a job after
/// chats at Bedrock, and a burst of short responses that looks the same.
pub(super) const UNPROVEN_OUTPUT_DIVISOR: u64 = 10;

/// A request that has waited for longer than the default `burst_wait` is part of a batch, whose responses so far are no
/// longer only its shortest. Workload: a queued batch of five limits.
pub(super) const BATCH_WAIT: std::time::Duration = std::time::Duration::from_secs(50);

/// Maximum output estimate with no usage history, in tokens. Workload: chats with a median output of 130 tokens, most
/// of which stay below this. A `max_tokens` up to this is reserved in full, because an estimate would gain little.
pub(super) const FIRST_OUTPUT: u64 = 500;

/// Divisor of the limit: files and input stored at the upstream are guessed at no more than a third of the limit.
/// Workloads: one scan or one long conversation with `previous_response_id`, which must not block all others, and a batch of
/// long PDFs, of which only a few may start.
pub(super) const GUESSED_INPUT_DIVISOR: u64 = 3;

/// Divisor of a prompt estimate: a request is still attempted if 80% of its estimate fits the limit, because estimates
/// are slightly above the mean. Not tuned on a workload.
pub(super) const PROMPT_TOLERANCE_DIVISOR: u64 = 5;

/// Divisor of a per-caller limit: while 10% of it remains, a request that reserves an estimate is admitted even if the
/// estimate is larger. A caller that sends one request at a time can thus reach 90% with requests of any size.
pub(super) const REMAINDER_DIVISOR: u64 = 10;

/// Maximum output tokens per choice that a deployment is charged when the client disconnects. Few models generate more,
/// and one request with an absurd `max_tokens` must not use up the shared limit.
pub(super) const LONGEST_OUTPUT: u64 = 128_000;

/// Number of responses in the usage history. Workload: 8% of responses are 80 times as long as the others.
pub(super) const HISTORY: usize = 1_000;

/// Minimum number of responses before small requests reserve a learned output. Not tuned on a workload.
pub(super) const MIN_HISTORY: usize = 20;

/// A response that uses more than this multiple of its estimate shows that traffic may have changed. Workload: a job
/// after chats, whose first responses must not prove the rest of its queue.
pub(super) const OVERRUN_FACTOR: u64 = 2;

/// Requests in flight that each recent response proves, so that concurrency doubles with each round as in TCP's slow
/// start. Not tuned on a workload.
pub(super) const SLOW_START_GROWTH: f64 = 2.0;

/// How long a caller's outputs are remembered, and the longest window in which its slow start applies.
pub(super) const CALLER_HISTORY: std::time::Duration = std::time::Duration::from_secs(60);

/// A caller's proven request reserves this multiple of its longest recent output. Workload: steady chats under a key.
pub(super) const CALLER_OUTPUT_FACTOR: f64 = 1.5;

/// Divisor of a caller's limit: a proven request reserves at least 0.5% of it, so at most 200 are in flight.
pub(super) const PROVEN_OUTPUT_DIVISOR: u64 = 200;

/// A caller whose debt lasts for the first number of windows has no slow start for the second number. Smaller debts
/// leave it within 110% of its limit over that time. Workload: tiny and long responses in turn.
pub(super) const SUSPENSION_WINDOWS: (u32, u32) = (2, 30);

/// Number of responses between updates of the percentile, to amortize the cost. Not tuned on a workload.
pub(super) const RELEARN_EVERY: u64 = 16;

/// Weight of the initial estimate, in responses, until the history is full. Workload: a new fleet's first window, in
/// which the short responses end first.
pub(super) const PRIOR_WEIGHT: f64 = 4.0;

/// Prompt size assumed for the initial estimate, in the unit of its content kind (bytes for text). Workload: coding
/// agents, whose first real prompts must outweigh it.
pub(super) const PRIOR_PROMPT_SIZE: f64 = 1_000.0;

/// Mean output tokens assumed before any response has ended. Workload: a burst at a new fleet. It is deliberately low,
/// because a queued request can still be rejected once more is known.
pub(super) const FIRST_MEAN_OUTPUT: u64 = 16;

/// Ratio of a prompt's tokens to its upper bound, assumed before any response has ended. Low for the same reason as
/// [`FIRST_MEAN_OUTPUT`].
pub(super) const FIRST_MEAN_DENSITY: f64 = 0.2;

/// Initial estimate of tokens per byte of text. English and code have 0.25, Chinese and Japanese up to 0.5.
pub(super) const TOKENS_PER_BYTE: f64 = 0.3;

/// Initial estimate of tokens per byte of a file whose pages are unknown. A scan has 0.001, and a PDF of text up to 2.
pub(super) const TOKENS_PER_FILE_BYTE: f64 = 0.05;

/// Until the cost of files without counted pages has been reported, they reserve this multiple of that estimate. Prose
/// has 0.19 tokens per byte of base64, and CSV 0.45. Workload: a batch of CSV or Word files.
pub(super) const DENSE_FILE_FACTOR: u64 = 4;

/// Initial estimate of tokens per page of a PDF. Claude charges about 1,600 for a page's image, plus its text.
pub(super) const TOKENS_PER_PAGE: u64 = 2_000;

/// How many unreported prompts of a caller are taken for cache hits, in how long a time. Workload: an agent's user who
/// interrupts two turns. At each pod, the caller can thereby use at most two prompts beyond 30 minutes of its limit.
pub(super) const ASSUMED_HITS: usize = 2;
pub(super) const ASSUMED_HITS_PERIOD: std::time::Duration = std::time::Duration::from_secs(30 * 60);

/// A prompt updates the estimate for a content kind only if that kind exceeds this fraction of it. For a smaller
/// fraction, errors in the other kinds would dominate. Workload: prompts that mix text with images or documents.
pub(super) const DOMINANT_KIND: f64 = 0.75;

/// Tokens per second and choice that a stopped stream is charged, for reasoning that its client did not see.
/// Chosen above the speed of the models that hide their reasoning.
pub(super) const UNSEEN_TOKENS_PER_SECOND: u64 = 250;

/// Up to this many tokens of a stopped stream's reserved prompt stay charged to its deployment. Such a short prompt is largely
/// the chat template, which [`TOKENS_PER_BYTE`] underestimates. Not tuned on a workload.
pub(super) const TEMPLATE_TOKENS: u64 = 100;

/// Bytes per token at which the text of a stopped stream is charged: the density of Chinese and Japanese.
pub(super) const RECEIVED_BYTES_PER_TOKEN: u64 = 2;

/// The shortest retry delay that counts on refunds, which is also the one before any response has ended: a short chat.
pub(super) const MIN_TIME_TO_REFUNDS: std::time::Duration = std::time::Duration::from_secs(2);

/// How long after the mean response time a peer may still report a refund: a few gossip rounds. It was not tuned.
pub(super) const REPORT_SLACK: std::time::Duration = std::time::Duration::from_millis(500);

/// The context window of a model that no prices file describes, in tokens. It is the largest that Gemini has had.
pub(super) const DEFAULT_CONTEXT_WINDOW: u64 = 2_000_000;

/// The most bytes per token that are assumed before a text is tokenized. Prose and code have 3 to 5, and only long runs of
/// one character have more than this.
pub(super) const MAX_BYTES_PER_TOKEN: u64 = 16;
