//! Tests of the messages and headers of rejections.

use super::*;
use crate::{Clock, Limiter, Obstacle, Timestamp};

/// A clock stopped 20 minutes into a one-hour window.
struct FixedClock;

impl Clock for FixedClock {
    fn now(&self) -> Timestamp {
        Timestamp::from_unix_ms(500_000 * 3_600_000 + 1_200_000)
    }
}

#[test]
fn gradual_release_is_explained() {
    let hour = Quota::tokens(100_000).per(Duration::from_secs(3_600));
    let limiter = Limiter::builder().clock(FixedClock).deployment("d", [hour]).build().unwrap();
    let claim = Claim::tokens(90_000);
    let rejection = limiter.handle("d").unwrap().try_acquire(claim).unwrap_err();
    let message = denied(&rejection, "m", "d", claim).message;
    // 25% is released at the start, and three of the six steps of the remainder have followed.
    assert!(
        message.contains("Limit 100000, Used 0, Requested 90000; the limit is released gradually, and 62500"),
        "{message}"
    );
    assert!(message.ends_with("have vested so far. Please try again in 30m0s."), "{message}");
}

#[test]
fn rejection_names_configured_limit_and_largest_burst() {
    for (quota, on, which) in [
        (Quota::tokens(1_000).per_minute(), "on tokens per 60s: Limit 1000,", "tokens=1000;window=60s;deployment=d"),
        (
            Quota::tokens(1_000).per_minute().sliding(),
            "on tokens (1000 tokens in any 60s, of which at most 200 at once): Limit 200,",
            "tokens=1000;window=60s;at_once=200;deployment=d",
        ),
    ] {
        let limiter = Limiter::builder().clock(FixedClock).deployment("d", [quota]).build().unwrap();
        let claim = Claim::tokens(1_001);
        let rejection = limiter.handle("d").unwrap().try_acquire(claim).unwrap_err();
        let refusal = denied(&rejection, "m", "d", claim);
        assert!(refusal.message.contains(on), "{}", refusal.message);
        assert_eq!(refusal.headers[LIMIT], which);
    }
}

/// Returns the status of a quota of 3,000 tokens per hour, with the given amounts.
fn standing([used, spendable, margin_reachable, margin_unreachable]: [u64; 4]) -> Box<Standing> {
    let hour = Quota::tokens(3_000).per(Duration::from_secs(3_600)).at_once();
    let limiter = Limiter::builder().clock(FixedClock).deployment("d", [hour]).build().unwrap();
    let standing = limiter.handle("d").unwrap().standings()[0];
    Box::new(Standing { used, spendable, margin_reachable, margin_unreachable, ..standing })
}

#[test]
fn rejection_with_quota_remaining_is_explained() {
    for (figures, text) in [
        ([2_950, 50, 0, 0], "Used 2950, Requested 100. Please"),
        ([1_000, 0, 0, 0], "Requested 100; 2000 of the remaining quota is reserved for other classes. Please"),
        (
            [2_000, 0, 1_000, 0],
            "Requested 100; the remaining quota is held by other pods and has not arrived yet. Please",
        ),
        ([2_000, 1_000, 0, 0], "Requested 100; the remaining quota is held for requests that are queued"),
        ([2_000, 10, 0, 990], "Requested 100; 990 of the remaining quota is in transit"),
    ] {
        let rejection = Denied::Exhausted { standing: standing(figures), retry_after: Duration::from_secs(1) };
        let message = denied(&rejection, "m", "d", Claim::tokens(100)).message;
        assert!(message.contains(text), "{message}");
    }
}

#[test]
fn in_flight_reservations_are_mentioned_if_refunds_can_help() {
    let standing = standing([3_000, 0, 0, 0]);
    let rejection = Denied::Exhausted { retry_after: standing.resets_in, standing };
    let text = |held| denied_in_flight(&rejection, "m", "d", Claim::tokens(100), Claim::tokens(held)).message;
    assert!(text(99).ends_with("Requested 100. Please try again in 40m0s."), "{}", text(99));
    assert!(text(100).ends_with("in flight, whose unused part is refunded. Please try again in 1m0s."));
}

#[test]
fn unreachable_caller_quota_is_neither_used_nor_remaining() {
    let denied = Denied::Exhausted { standing: standing([0, 0, 0, 3_000]), retry_after: Duration::from_secs(1) };
    let rejection = crate::CallerDenied { template: "team".into(), denied }.into();
    let Refusal { message, headers, .. } = denied_caller(&rejection, "m", Claim::tokens(100), Family::Anthropic);
    assert!(
        message.contains("Used 0, Requested 100; 3000 of the remaining quota is held or was used by pods"),
        "{message}"
    );
    assert_eq!(headers["x-ratelimit-remaining-tokens"], "0");
    assert_eq!(headers["anthropic-ratelimit-tokens-remaining"], "0");
}

#[test]
fn unreachable_quota_gives_a_short_retry_after() {
    for (why, seconds) in [(Obstacle::Leaving, "60"), (Obstacle::NotJoined, "1")] {
        let standing = standing([0, 0, 0, 3_000]);
        let rejection = Denied::Unreachable { retry_after: standing.resets_in, standing, why };
        let refusal = denied(&rejection, "m", "d", Claim::tokens(100));
        assert_eq!(refusal.headers[header::RETRY_AFTER], seconds);
        let delay = go_duration(Duration::from_secs(seconds.parse().unwrap()));
        assert!(refusal.message.ends_with(&format!("try again in {delay}.")), "{}", refusal.message);
    }
}

#[test]
fn durations_use_openai_format() {
    for (ms, text) in [
        (0, "0ms"),
        (84, "84ms"),
        (1_146, "1.146s"),
        (30_000, "30s"),
        (360_000, "6m0s"),
        (3_661_500, "1h1m1.5s"),
        (7_200_020, "2h0m0.02s"),
    ] {
        assert_eq!(go_duration(Duration::from_millis(ms)), text);
    }
}

#[test]
fn a_long_delay_forbids_a_retry_but_stays_a_429_in_every_api() {
    for format in [ErrorFormat::OpenAi, ErrorFormat::Anthropic, ErrorFormat::Gemini, ErrorFormat::Bedrock] {
        let [short, long] =
            [600, 601].map(|it| upstream_backoff("m", "d", Duration::from_secs(it)).response::<String>(format));
        assert_eq!(
            [&short, &long].map(|it| (it.status().as_u16(), it.headers().contains_key(SHOULD_RETRY))),
            [(429, false), (429, true)]
        );
        assert_eq!(long.headers().get(AWS_ERROR_TYPE), short.headers().get(AWS_ERROR_TYPE));
        assert_eq!(short.headers()[header::RETRY_AFTER], "600");
        if format == ErrorFormat::Gemini {
            assert!(!long.headers().keys().any(|name| name.as_str().contains("retry-after")));
            assert!(long.body().contains(r#""retryDelay":"601s""#));
        } else {
            assert_eq!(long.headers()[header::RETRY_AFTER], "601");
        }
    }
}

#[test]
fn bucket_reports_its_level_and_when_it_is_full() {
    // It holds 7,000 tokens, and gains 1,000 at the start of each second.
    let bucket = Quota::tokens(60_000).per_minute().bucket(8_250);
    let limiter = Limiter::builder().clock(FixedClock).deployment("d", [bucket]).build().unwrap();
    let (handle, claim) = (limiter.handle("d").unwrap(), Claim::tokens(4_500));
    handle.try_acquire(claim).unwrap().start();
    let Refusal { message, mut headers, .. } = denied(&handle.try_acquire(claim).unwrap_err(), "m", "d", claim);
    assert!(message.contains("4500. The bucket has 2500 available now, and is full in 5s. Please"), "{message}");
    set_standings(&mut headers, &handle.standings(), Family::Anthropic);
    assert_eq!(headers["x-ratelimit-remaining-tokens"], "2500");
    assert_eq!(headers["x-ratelimit-reset-tokens"], "5s");
    assert_eq!(headers["x-ratelimit-renewalperiod-tokens"], "7");
    assert_eq!(headers["anthropic-ratelimit-tokens-reset"], date::rfc3339(FixedClock.now().unix_ms() + 5_000));

    let callers = limiter.callers("user", [Quota::tokens(60_000).per_minute().bucket(20_000)]).unwrap();
    set_standings(&mut headers, &callers.caller(["alice"]).standings(), Family::Anthropic);
    assert_eq!(headers["x-ratelimit-remaining-tokens"], "10000");
    assert_eq!(headers["x-ratelimit-renewalperiod-tokens"], "10");
}
