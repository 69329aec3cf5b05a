//! Provider profiles: each provider's documented rate-limit behaviour, as a table. docs/upstreams.md cites the sources.
//!
//! Invariant: the first profile, `none`, changes nothing.

use std::time::Duration;

use http::HeaderMap;

use super::accounting::{Counted, Counting};
use super::burndown;
use super::limit_headers::{LimitFormat, resets_off_the_minute};
use crate::ledger::UsageSnapshot;
use crate::limiter::rejections::Spread;
use crate::quota::WindowKind;
use crate::{Claim, Handle, Portion, Quota, Timestamp, Unit};

/// Backoff when a provider has no quota left or returns a 429 without details. It never extends beyond the current
/// minute.
const DEFAULT_PAUSE: Duration = Duration::from_secs(10);

/// Backoff for a limit that refills continuously. In this time, 1/60 of the limit is refilled.
const REFILL_PAUSE: Duration = Duration::from_secs(1);

/// Usage of a per-minute limit, in percent, at or above which a single 429 means that the limit is exhausted.
const NEARLY_USED: u64 = 75;

/// A provider that holds this many tokens for a request is usually full of such holds when it rejects one, and they end
/// within seconds. Workload: coding agents at Bedrock.
const LARGE_HOLD: u64 = 16_000;

/// If such a provider accepts nothing for this long, the cause is no longer holds. Workload: the same agents, at an account
/// with 60% of the configured amount.
const HOLD_TIME: Duration = Duration::from_secs(5);

const MINUTE: Duration = Duration::from_secs(60);

/// One provider's documented rate-limit behaviour.
#[derive(Debug, PartialEq, Eq)]
pub struct Profile {
    /// The profile's name in the configuration.
    pub name: &'static str,
    /// Whether limits are token buckets that refill continuously. A bucket's capacity is one window's quota.
    pub refills: bool,
    /// How a request counts against the limit. [`Profile::output_weight`] overrides the weight for known models.
    pub counting: Counting,
    /// The weight of a prompt token that was read from the cache.
    pub cached_input: Option<Portion>,
    /// The format in which responses report rate limits.
    pub limit_format: LimitFormat,
    /// The API's hosts. Each entry matches a full host name, a domain suffix, or the first label.
    pub hosts: &'static [&'static str],
}

/// A provider's limit that appears to be exhausted.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Shortage {
    /// When to send again, unless the response gives a time itself.
    pub until: Timestamp,
    /// Set if the only evidence is one caller's 429s without limit details, in which case only that caller should
    /// pause. If a second caller confirms it, pass this to [`Handle::learn`].
    pub unconfirmed: Option<UsageSnapshot>,
}

const fn counting(counted: Counted, output: u64) -> Counting {
    Counting { counted, output }
}

#[rustfmt::skip]
static ALL: [Profile; 8] = {
    use Counted::{Asked, Held, Larger, Used};
    use LimitFormat::{Anthropic, Nothing, Utilization};
    const MINUTES: LimitFormat = LimitFormat::RateLimits { requests: true };
    // Groq's request headers describe a daily limit.
    const TOKENS: LimitFormat = LimitFormat::RateLimits { requests: false };
    const FREE: Option<Portion> = Some(Portion::ZERO);
    [
        Profile { name: "none",      refills: false, counting: counting(Used, 1),   cached_input: None, limit_format: Nothing,     hosts: &[] },
        Profile { name: "openai",    refills: true,  counting: counting(Larger, 1), cached_input: None, limit_format: MINUTES,     hosts: &["api.openai.com"] },
        Profile { name: "azure",     refills: false, counting: counting(Asked, 1),  cached_input: None, limit_format: MINUTES,     hosts: &["openai.azure.com", "services.ai.azure.com", "cognitiveservices.azure.com"] },
        Profile { name: "azure-ptu", refills: true,  counting: counting(Used, 4),   cached_input: FREE, limit_format: Utilization, hosts: &[] },
        Profile { name: "anthropic", refills: true,  counting: counting(Used, 1),   cached_input: FREE, limit_format: Anthropic,   hosts: &["api.anthropic.com"] },
        Profile { name: "bedrock",   refills: false, counting: counting(Held, 5),   cached_input: FREE, limit_format: Nothing,     hosts: &["bedrock-runtime"] },
        Profile { name: "vertex",    refills: false, counting: counting(Used, 1),   cached_input: None, limit_format: Nothing,     hosts: &[] },
        Profile { name: "groq",      refills: true,  counting: counting(Held, 1),   cached_input: FREE, limit_format: TOKENS,      hosts: &["api.groq.com"] },
    ]
};

impl Profile {
    /// Returns all profiles.
    pub const fn all() -> &'static [Self; 8] {
        &ALL
    }

    /// Returns the default profile, which counts actual usage in fixed, clock-aligned windows.
    pub const fn none() -> &'static Self {
        &ALL[0]
    }

    /// Returns the profile with this name.
    pub fn named(name: &str) -> Option<&'static Self> {
        ALL.iter().find(|profile| profile.name == name)
    }

    /// Returns the profile of the provider whose API is at this host.
    pub fn at_host(host: &str) -> Option<&'static Self> {
        let host = host.to_ascii_lowercase();
        ALL.iter().find(|profile| profile.hosts.iter().any(|known| host_matches(&host, known)))
    }

    /// Returns whether the provider is OpenAI or Azure, where a model with an unknown name is taken for OpenAI's.
    pub fn serves_openai(&self) -> bool {
        self.name == "openai" || self.name.starts_with("azure")
    }

    /// Applies the provider's default window kind to a quota that specifies none. That is a token bucket if the
    /// provider refills continuously and the quota can be one.
    pub fn with_default_kind(&self, quota: Quota) -> Quota {
        if self.refills { quota.default_bucket().unwrap_or(quota) } else { quota }
    }

    /// Returns whether a per-minute limit that names no kind is enforced together with its [`paired_bucket`].
    ///
    /// Azure documents fixed minutes, but its response headers fit a token bucket. Neither kind alone is safe against
    /// the other, so both are enforced. The fixed limit keeps its key, so pods without the bucket still share it.
    pub fn pairs_buckets(&self) -> bool {
        self.name == "azure"
    }

    /// Returns whether a limit on input tokens also counts `max_tokens` until the response ends.
    pub(in crate::layer) fn holds_max_tokens_as_input(&self) -> bool {
        self.name == "bedrock"
    }

    /// Returns whether the provider caches only prompts that have a `cache_control`.
    pub(in crate::layer) fn needs_cache_markers(&self) -> bool {
        self.name == "anthropic"
    }

    /// Returns whether the weight of an output token depends on the model.
    pub fn weighs_by_model(&self) -> bool {
        self.name == "bedrock"
    }

    /// Returns the weight of an output token for the first of these model ids that is recognized. Returns `None` if
    /// there is none, or if the provider weighs all models alike.
    pub fn output_weight<'a>(&self, models: impl IntoIterator<Item = &'a str>) -> Option<u64> {
        if self.weighs_by_model() { models.into_iter().find_map(burndown::multiplier) } else { None }
    }

    /// Counts a request that is about to be sent. Twice a second it also returns the fleet's usage, for
    /// [`Profile::learn`].
    pub fn mark(&self, handle: &Handle) -> Option<UsageSnapshot> {
        if *self == *Self::none() {
            return None;
        }

        let mark = handle.mark();
        handle.rejections().count_request(mark.is_some());
        mark
    }

    /// Learns the upstream's current limit from the response to a request for `asked`. `refusal` is the text of a 429.
    ///
    /// Returns the time until which to pause, which applies unless the response gives a time itself. A pause is needed
    /// if the remaining quota is less than two such requests. After a 429 without limit details, it is needed only if
    /// the limit is nearly used up or rejections are frequent.
    pub fn learn(
        &self,
        handle: &Handle,
        mark: Option<UsageSnapshot>,
        headers: &HeaderMap,
        refusal: Option<&str>,
        asked: Claim,
    ) -> Option<Timestamp> {
        self.learn_from(None, handle, mark, (headers, refusal), asked).map(|shortage| shortage.until)
    }

    /// Like [`Profile::learn`], for a request from one of several callers. A 429 without limit details may be specific
    /// to that request, so it lowers the limit only if other callers get such responses too.
    pub fn learn_from(
        &self,
        caller: Option<u64>,
        handle: &Handle,
        mark: Option<UsageSnapshot>,
        (headers, refusal): (&HeaderMap, Option<&str>),
        asked: Claim,
    ) -> Option<Shortage> {
        if *self == *Self::none() {
            return None;
        }

        // Such a provider reports only a percentage, so the configured limit stands for its capacity.
        let bought = if self.limit_format == LimitFormat::Utilization { tokens_per_minute(handle) } else { 0 };
        let mut reported = self.limit_format.in_headers(headers, self.refills, bought);
        if reported.is_empty() {
            reported.extend(refusal.and_then(|text| self.limit_format.in_rejection(text, self.refills)));
        }

        if refusal.is_none() && self.counting.counted == Counted::Held {
            handle.rejections().end_series();
        }

        // Most requests have no snapshot of the fleet's usage. A 429 always needs one, so it is taken now.
        let mark = mark.or_else(|| refusal.map(|_| handle.mark_now()));
        if refusal.is_some()
            && reported.is_empty()
            && let Some(mark) = mark
        {
            return self.learn_from_bare_rejection(caller, handle, mark, asked);
        }

        if self.pairs_buckets() {
            // The reset time reveals whether the provider uses fixed minutes or a token bucket.
            let sent = mark.map_or_else(|| handle.now(), |mark| mark.sent_at());
            for limit in &mut reported {
                limit.refills = resets_off_the_minute(headers, limit.unit, sent);
            }
        }
        if !reported.is_empty()
            && let Some(mark) = mark
        {
            handle.learn(mark, &reported);
        }

        // Pause only below 10% of the limit. Otherwise one very large request would pause others that still fit.
        let low = reported
            .iter()
            .filter(|reported| reported.left < (2 * asked.amount(reported.unit)).min(reported.limit / 10));
        let until = low.map(|reported| pause_end(handle.now(), reported.refills, false)).max()?;
        Some(Shortage { until, unconfirmed: None })
    }

    /// Learns from a 429 without limit details.
    fn learn_from_bare_rejection(
        &self,
        caller: Option<u64>,
        handle: &Handle,
        mark: UsageSnapshot,
        asked: Claim,
    ) -> Option<Shortage> {
        let is_used_up = is_nearly_used(handle, mark);
        let is_frequent = handle.rejections().count_rejection();
        if is_frequent && !is_used_up {
            handle.rejections().count_unexpected(handle.now());
        }

        let is_full_of_holds = self.is_full_of_holds(handle, mark, asked.amount(Unit::Tokens));
        let until = pause_end(handle.now(), self.refills || is_full_of_holds, is_used_up);
        let spread = caller.map_or(Spread::Several, |caller| handle.rejections().attribute(caller, handle.now()));

        if spread == Spread::Several && (is_used_up || is_frequent) {
            // Holds end within seconds, so they do not show that the limit is lower.
            if !is_full_of_holds {
                handle.learn(mark, &[]);
            }
            return Some(Shortage { until, unconfirmed: None });
        }

        let pauses_caller = !is_full_of_holds && (is_used_up || (is_frequent && spread == Spread::ThisCaller));
        pauses_caller.then_some(Shortage { until, unconfirmed: Some(mark) })
    }

    /// Records the 429 of a request for `asked` tokens, and returns whether requests in flight have probably caused it.
    fn is_full_of_holds(&self, handle: &Handle, mark: UsageSnapshot, asked: u64) -> bool {
        let by_others = mark.used_of(Unit::Tokens).unwrap_or(0).saturating_sub(asked);
        self.counting.counted == Counted::Held
            && asked >= LARGE_HOLD
            && handle.rejections().extend_series(by_others, LARGE_HOLD, handle.now()) < HOLD_TIME
    }
}

/// Returns whether `host` equals `known`, is a subdomain of it, or has it as its first label.
fn host_matches(host: &str, known: &str) -> bool {
    let rest = host.strip_suffix(known);
    rest.is_some_and(|rest| rest.is_empty() || rest.ends_with('.')) || host.split('.').next() == Some(known)
}

/// Returns the end of a pause that starts now. A fixed per-minute limit that `is_used_up` pauses until the next minute.
fn pause_end(now: Timestamp, refills: bool, is_used_up: bool) -> Timestamp {
    let rest = Duration::from_millis(60_000 - now.unix_ms() % 60_000);
    let pause = if refills {
        REFILL_PAUSE
    } else if is_used_up {
        rest
    } else {
        DEFAULT_PAUSE.min(rest)
    };
    now.plus(pause)
}

/// Returns a token bucket with the rate of a fixed per-minute limit, unless the amount is too small for one.
pub fn paired_bucket(quota: Quota) -> Option<Quota> {
    let is_fixed_minute = quota.kind() == WindowKind::Fixed && quota.window().duration() == MINUTE;
    if is_fixed_minute { quota.default_bucket() } else { None }
}

/// Returns whether a quota is the [`paired_bucket`] of one of `all`, or that bucket with the whole amount as its burst.
pub fn is_paired_bucket(quota: Quota, all: impl IntoIterator<Item = Quota>) -> bool {
    let mut buckets = all.into_iter().filter_map(paired_bucket);
    buckets.any(|bucket| bucket == quota || bucket.with_burst(bucket.amount()) == Some(quota))
}

/// Returns whether the fleet had nearly used up one of its per-minute limits when a request was sent.
fn is_nearly_used(handle: &Handle, mark: UsageSnapshot) -> bool {
    handle.quotas().filter(|quota| quota.window().duration() == MINUTE).any(|quota| {
        mark.used_of(quota.unit()).is_some_and(|used| used.saturating_mul(100) >= quota.amount() * NEARLY_USED)
    })
}

/// Returns a deployment's token limit per minute.
fn tokens_per_minute(handle: &Handle) -> u64 {
    handle.quotas().find(|quota| quota.unit() == Unit::Tokens).map_or(0, Quota::rate_per_minute)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;
    use crate::{Clock, Limiter};

    /// A clock stopped 20 seconds into a minute.
    struct FixedClock;

    impl Clock for FixedClock {
        fn now(&self) -> Timestamp {
            Timestamp::from_unix_ms(1_000 * 60_000 + 20_000)
        }
    }

    #[test]
    fn large_holds_pause_briefly_and_lower_the_limit_only_if_nothing_is_accepted() {
        struct Seconds(Arc<AtomicU64>);
        impl Clock for Seconds {
            fn now(&self) -> Timestamp {
                FixedClock.now().plus(Duration::from_secs(self.0.load(Ordering::Relaxed)))
            }
        }
        for (asked, has_successes, growth, pause_s) in
            [(32_000, true, 1, 1), (32_000, false, 20_000, 1), (32_000, false, 1, 10), (1_000, true, 1, 10)]
        {
            let (seconds, quota) = (Arc::<AtomicU64>::default(), Quota::tokens(2_000_000).per_minute());
            let limiter = Limiter::builder().clock(Seconds(seconds.clone())).deployment("d", [quota]).build().unwrap();
            let (handle, bedrock) = (limiter.handle("d").unwrap(), Profile::named("bedrock").unwrap());
            let respond = |refusal| bedrock.learn(&handle, None, &HeaderMap::new(), refusal, Claim::tokens(asked));
            let mut pause = None;
            for second in 0..8 {
                seconds.store(second, Ordering::Relaxed);
                handle.try_acquire(Claim::tokens(growth)).unwrap().start();
                if has_successes {
                    respond(None);
                }
                pause = respond(Some("Too many tokens")).map(|until| until.since(handle.now()).as_secs());
            }
            assert_eq!((pause, limiter.learned().is_empty()), (Some(pause_s), pause_s == 1), "{asked}, {growth}");
            assert_eq!(handle.rejections().unexpected(handle.now()), Some(5));
        }
    }

    #[test]
    fn bare_429_counts_only_near_the_limit_or_when_repeated() {
        for (tokens, requests, rejections, pause_s) in
            [(740, 1, 4, None), (740, 1, 5, Some(10)), (750, 1, 1, Some(40)), (10, 75, 1, Some(40))]
        {
            let quotas = [Quota::tokens(1_000).per_minute(), Quota::requests(100).per_minute()];
            let limiter = Limiter::builder().clock(FixedClock).deployment("d", quotas).build().expect("valid");
            let handle = limiter.handle("d").expect("configured");
            handle.try_acquire(Claim::tokens(tokens).with(Unit::Requests, requests)).expect("the claim fits").start();
            let vertex = Profile::named("vertex").expect("the profile exists");
            let mut pause = None;
            for _ in 0..rejections {
                let mark = vertex.mark(&handle);
                pause = vertex.learn(&handle, mark, &HeaderMap::new(), Some("Resource exhausted"), Claim::tokens(10));
            }
            let case = format!("{tokens} tokens, {requests} requests, {rejections} rejections");
            assert_eq!(pause, pause_s.map(|seconds| FixedClock.now().plus(Duration::from_secs(seconds))), "{case}");
            assert_eq!(limiter.learned().is_empty(), pause_s.is_none(), "{case}");
        }
    }
}
