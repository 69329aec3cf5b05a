//! How each provider counts, as data.
//!
//! Knows what providers document of their limits; docs/configuration.md names the pages. Must not know whose deployments they
//! are. The invariant it keeps: the first profile, `none`, changes nothing.

use std::num::NonZeroU64;
use std::time::Duration;

use http::HeaderMap;

use super::counting::{Counted, Counting};
use super::told::Says;
use crate::ledger::Mark;
use crate::quota::WindowKind;
use crate::{Claim, Handle, Portion, Quota, Unit};

/// For so long a provider is left alone that has nothing left, or refuses and does not say why, but not beyond the minute that it counts.
const UNTOLD_PAUSE: Duration = Duration::from_secs(10);

/// The same where a limit refills all the time: a sixtieth of it comes back.
const REFILLING: Duration = Duration::from_secs(1);

/// What one provider documents.
#[derive(Debug, PartialEq, Eq)]
pub struct Profile {
    /// How a configuration names it.
    pub name: &'static str,
    /// Whether limits refill continuously. They hold as much as a window lets through.
    pub refills: bool,
    /// What of a request counts.
    pub counting: Counting,
    /// How much a prompt token counts that was read from the cache.
    pub cached_input: Option<Portion>,
    /// What its answers say of its limits.
    pub says: Says,
    /// Its API's hosts: whole ones or their ends; or their first name alone.
    pub hosts: &'static [&'static str],
}

const fn counting(counted: Counted, output: u64) -> Counting {
    Counting { counted, output }
}

#[rustfmt::skip]
static ALL: [Profile; 8] = {
    use Counted::{Asked, Held, Larger, Used};
    use Says::{Anthropic, Nothing, Utilization};
    const MINUTES: Says = Says::RateLimits { requests: true };
    // Its header of requests is of a day.
    const TOKENS: Says = Says::RateLimits { requests: false };
    const FREE: Option<Portion> = Some(Portion::ZERO);
    [
        Profile { name: "none",      refills: false, counting: counting(Used, 1),   cached_input: None, says: Nothing,     hosts: &[] },
        Profile { name: "openai",    refills: true,  counting: counting(Larger, 1), cached_input: None, says: MINUTES,     hosts: &["api.openai.com"] },
        Profile { name: "azure",     refills: false, counting: counting(Asked, 1),  cached_input: None, says: MINUTES,     hosts: &["openai.azure.com", "services.ai.azure.com", "cognitiveservices.azure.com"] },
        Profile { name: "azure-ptu", refills: true,  counting: counting(Used, 4),   cached_input: FREE, says: Utilization, hosts: &[] },
        Profile { name: "anthropic", refills: true,  counting: counting(Used, 1),   cached_input: FREE, says: Anthropic,   hosts: &["api.anthropic.com"] },
        Profile { name: "bedrock",   refills: false, counting: counting(Held, 5),   cached_input: FREE, says: Nothing,     hosts: &["bedrock-runtime"] },
        Profile { name: "vertex",    refills: false, counting: counting(Used, 1),   cached_input: None, says: Nothing,     hosts: &[] },
        Profile { name: "groq",      refills: true,  counting: counting(Used, 1),   cached_input: FREE, says: TOKENS,      hosts: &["api.groq.com"] },
    ]
};

impl Profile {
    /// Returns all of them.
    pub const fn all() -> &'static [Self; 8] {
        &ALL
    }

    /// Returns that of a deployment that names none: what was used counts, in windows of the clock.
    pub const fn none() -> &'static Self {
        &ALL[0]
    }

    /// Returns the profile with this name.
    pub fn named(name: &str) -> Option<&'static Self> {
        ALL.iter().find(|profile| profile.name == name)
    }

    /// Returns a limit whose kind nobody has named as this provider counts it: refilled continuously, if it can be.
    pub fn usual(&self, quota: Quota) -> Quota {
        let burst = NonZeroU64::new(quota.amount()).filter(|_| self.refills);
        burst.and_then(|burst| quota.of_kind(WindowKind::Bucket { burst }).ok()).unwrap_or(quota)
    }

    /// Notes what the fleet has used, if the answer to the next request is to be asked what the upstream has left.
    pub fn mark(&self, handle: &Handle) -> Option<Mark> {
        if *self == *Self::none() { None } else { handle.mark() }
    }

    /// Learns from an answer to a request for `asked` what the upstream lets through now. `refusal`: its text, if it is one for want
    /// of room. An upstream that has less left than two such requests ask for, or refuses and does not say why, is left alone for a
    /// while.
    pub fn learn(&self, handle: &Handle, mark: Option<Mark>, headers: &HeaderMap, refusal: Option<&str>, asked: Claim) {
        if *self == *Self::none() {
            return;
        }
        let bought = if self.says == Says::Utilization { by_the_minute(handle) } else { 0 };
        let mut told = self.says.in_headers(headers, self.refills, bought);
        if told.is_empty() {
            told.extend(refusal.and_then(|text| self.says.in_refusal(text, self.refills)));
        }
        let is_silent = refusal.is_some() && told.is_empty();
        let mark = mark.or_else(|| refusal.map(|_| handle.mark_now()));
        if let Some(mark) = mark.filter(|_| is_silent || !told.is_empty()) {
            handle.learn(mark, &told);
        }
        // A request for most of a limit leaves little, and others may still fit.
        if is_silent || told.iter().any(|told| told.left < (2 * asked.amount(told.unit)).min(told.limit / 10)) {
            let now = handle.now();
            let rest = Duration::from_millis(60_000 - now.unix_ms() % 60_000);
            // If the fleet has used half of a minute's tokens, these are most likely the reason, and come back with the next.
            let used = mark.and_then(|mark| mark.used_of(Unit::Tokens));
            let is_used_up = is_silent && used.is_some_and(|used| used >= by_the_minute(handle) / 2);
            handle.pause(now.plus(match self.refills {
                true => REFILLING,
                false if is_used_up => rest,
                false => UNTOLD_PAUSE.min(rest),
            }));
        }
    }
}

/// Returns what a minute lets through of a deployment's tokens.
fn by_the_minute(handle: &Handle) -> u64 {
    handle.quotas().find(|quota| quota.unit() == Unit::Tokens).map_or(0, Quota::by_the_minute)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Clock, Limiter, Timestamp};

    /// Twenty seconds after a minute has begun.
    struct Still;

    impl Clock for Still {
        fn now(&self) -> Timestamp {
            Timestamp::from_unix_ms(1_000 * 60_000 + 20_000)
        }
    }

    #[test]
    fn a_refusal_that_says_nothing_ends_the_minute_if_half_of_it_is_used() {
        for (used, pause_s) in [(400, 10), (500, 40)] {
            let limiter = Limiter::builder().clock(Still).deployment("d", [Quota::tokens(1_000).per_minute()]);
            let limiter = limiter.build().expect("valid");
            let handle = limiter.handle("d").expect("configured");
            handle.try_acquire(Claim::tokens(used)).expect("it fits").start();
            let vertex = Profile::named("vertex").expect("there is one");
            vertex.learn(&handle, None, &HeaderMap::new(), Some("Resource exhausted"), Claim::tokens(10));
            assert_eq!(handle.paused_until(), Some(Still.now().plus(Duration::from_secs(pause_s))), "{used}");
        }
    }
}
