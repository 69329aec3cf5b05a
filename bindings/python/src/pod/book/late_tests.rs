//! The callback's charges against a provider's own count, under overload and with requests that are sent late.
//!
//! The clock is manual. `tests/proxies/test_books.py` has the same table with real LiteLLM proxies.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use quotum::layer::parts::Prompts;
use quotum::{Clock, Limiter, Preset, Timestamp, Unit};
use serde_json::json;

use super::Book;
use crate::pod::message::{Counts, Declared, End, OWNER_WORKER, Outcome, Payer, Reply, Request};

const LIMIT: u64 = 100_000;
const PROMPT: u64 = 400;
const MAX_TOKENS: u64 = 1_000;
const OUTPUT: u64 = 500;

/// The start of a minute.
const START_MS: u64 = 1_800_000_000_000;
const MINUTE_MS: u64 = 60_000;
/// A request arrives this often, which is at least twice the limit.
const STEP_MS: u64 = 250;
const DELAYS_MS: [u64; 3] = [0, 250, 2_000];

/// A provider for each way of counting, and what it counts for a request that has ended.
const PROVIDERS: [(&str, u64); 5] = [
    ("none", PROMPT + OUTPUT),
    ("openai", MAX_TOKENS),
    ("azure", PROMPT + MAX_TOKENS),
    ("azure-ptu", PROMPT + 4 * OUTPUT),
    ("bedrock", PROMPT + 5 * OUTPUT),
];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Limit {
    ModelMinute,
    ModelBucket,
    KeyMinute,
}

#[derive(Clone, Copy, Debug)]
struct Row {
    provider: &'static str,
    /// The tokens that the mock counts for each request.
    cost: u64,
    limit: Limit,
    preset: Preset,
    delay_ms: u64,
}

#[derive(Clone)]
struct ManualClock(Arc<AtomicU64>);

impl Clock for ManualClock {
    fn now(&self) -> Timestamp {
        Timestamp::from_unix_ms(self.0.load(Ordering::Relaxed))
    }
}

/// A request that is admitted, and that LiteLLM has yet to send.
struct Admitted {
    id: u64,
    until_ms: f64,
    paid: Option<u64>,
}

/// The provider's own count, by minute and as a bucket that holds one minute.
#[derive(Default)]
struct Mock {
    by_minute: BTreeMap<u64, u64>,
    missing_from_bucket: f64,
}

fn key() -> Payer {
    Payer {
        each: "key".into(),
        values: vec!["one".into()],
        shown: "one".into(),
        names: Vec::new(),
        tpm: Some(LIMIT),
        rpm: None,
        seconds: None,
        counts: Counts::Total,
        output: None,
    }
}

fn book(row: Row, clock: &ManualClock) -> Book {
    let kind = if row.limit == Limit::ModelBucket { "bucket" } else { "fixed" };
    let tpm = if row.limit == Limit::KeyMinute { 100 * LIMIT } else { LIMIT };
    let terms = json!({ "provider": row.provider, "kind": kind });
    let declared = Declared { id: "gpt".into(), model: "gpt-4o".into(), tpm: Some(tpm), terms, ..Declared::default() };

    let builder = Limiter::builder().clock(clock.clone()).preset(row.preset);
    Book::new(builder, &[declared], Arc::new(())).expect("the limits are valid")
}

async fn admit(book: &Book, row: Row) -> Option<Admitted> {
    let levels = vec![vec!["gpt".to_owned()]];
    // The prompt's size in bytes, and by each tokenizer.
    let prompts = Prompts::found([4 * PROMPT, PROMPT, PROMPT]);
    let request = Request { levels, prompts, cap: Some(MAX_TOKENS), choices: 1, ..Request::default() };

    let mut paid = None;
    if row.limit == Limit::KeyMinute {
        let Reply::Paid { id } = book.reserve_for_callers(request.clone(), vec![key()], OWNER_WORKER).await else {
            return None;
        };
        paid = Some(id);
    }

    match book.reserve(request, OWNER_WORKER).await {
        Reply::Granted { id, until, .. } => Some(Admitted { id, until_ms: until * 1_000.0, paid }),
        _ => None,
    }
}

/// Does what the callback does in LiteLLM's last hook, and after the response.
fn send(book: &Book, request: &Admitted, now_ms: u64) {
    let late = if now_ms as f64 >= request.until_ms { request.id } else { 0 };
    book.move_late(late, request.paid.as_slice());

    let used = Outcome::Used { prompt: PROMPT, cached: 0, completion: OUTPUT, total: PROMPT + OUTPUT };
    for id in request.paid.into_iter().chain([request.id]) {
        book.settle(id, End::Outcome(used));
    }
}

/// Returns the tokens that are charged to the current minute.
fn charged(book: &Book, row: Row) -> u64 {
    let standings = match row.limit {
        Limit::KeyMinute => key().find(&book.limiter(), &book.estimates).expect("it is valid").caller.standings(),
        _ => book.limiter().handle("gpt").expect("it was declared").standings(),
    };
    standings.iter().find(|standing| standing.quota.unit() == Unit::Tokens).expect("tokens are limited").used
}

/// Runs three minutes. Traffic starts just before the second, so that admitted requests cross into it.
async fn check(row: Row) {
    let clock = ManualClock(Arc::new(AtomicU64::new(START_MS)));
    let book = book(row, &clock);
    let mut mock = Mock::default();
    let mut unsent = BTreeMap::new();

    for elapsed_ms in (0..3 * MINUTE_MS).step_by(STEP_MS as usize) {
        let now_ms = START_MS + elapsed_ms;
        let minute = elapsed_ms / MINUTE_MS;
        clock.0.store(now_ms, Ordering::Relaxed);
        let refill = (LIMIT * STEP_MS) as f64 / MINUTE_MS as f64;
        mock.missing_from_bucket = (mock.missing_from_bucket - refill).max(0.0);

        let is_quiet = elapsed_ms < MINUTE_MS - 2_000;
        if !is_quiet && let Some(request) = admit(&book, row).await {
            unsent.insert(now_ms + row.delay_ms, request);
        }

        let Some(request) = unsent.remove(&now_ms) else { continue };
        send(&book, &request, now_ms);
        mock.missing_from_bucket += row.cost as f64;
        let counted = mock.by_minute.entry(minute).or_default();
        *counted += row.cost;

        if row.limit == Limit::ModelBucket {
            assert!(mock.missing_from_bucket <= LIMIT as f64, "{row:?} overdraws the bucket at {elapsed_ms} ms");
        } else {
            let charged = charged(&book, row);
            assert!(charged >= *counted, "{row:?} has charged {charged} of {counted} at {elapsed_ms} ms");
        }
    }

    for minute in [1, 2] {
        let counted = mock.by_minute[&minute];
        assert!(counted >= LIMIT * 85 / 100, "{row:?} uses only {counted} in minute {minute}");
    }
    if row.delay_ms >= 1_000 {
        assert!(book.late_count() > 0, "{row:?} counts no late request");
    }
}

#[tokio::test]
async fn every_request_is_charged_to_the_window_in_which_it_is_sent() {
    for (provider, cost) in PROVIDERS {
        for limit in [Limit::ModelMinute, Limit::ModelBucket, Limit::KeyMinute] {
            // As in LiteLLM, a key pays for the reported usage, however the provider counts.
            let cost = if limit == Limit::KeyMinute { PROMPT + OUTPUT } else { cost };

            for preset in [Preset::WholeLimit, Preset::NeverExceed] {
                for delay_ms in DELAYS_MS {
                    check(Row { provider, cost, limit, preset, delay_ms }).await;
                }
            }
        }
    }
}
