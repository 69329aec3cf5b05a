//! Verdicts on planted limiters in virtual time, and the guard against real providers.

use std::sync::atomic::{AtomicUsize, Ordering};

use axum::http::StatusCode;
use clap::Parser;
use quotum::stub::Record;

use super::*;
use crate::{Cli, Command};

const MINUTE: u64 = 60_000;

fn options(flags: &str) -> Options {
    let line = format!("quotum verify --model m --limit 100000 --listen 127.0.0.1:0 {flags}");
    let Command::Verify(options) = Cli::parse_from(line.split_whitespace()).command else { unreachable!() };
    options
}

/// Decides from the time and a request's tokens whether it is admitted.
type Limiter = Box<dyn FnMut(u64, u64) -> bool>;

/// Returns a limiter that counts the requests since `start_of` the current time.
fn counting(limit: u64, mut start_of: impl FnMut(u64) -> u64 + 'static) -> Limiter {
    let mut admitted = Vec::new();
    Box::new(move |now, tokens| {
        let start = start_of(now);
        admitted.retain(|(at, _)| *at >= start);
        let fits = admitted.iter().map(|(_, tokens)| tokens).sum::<u64>() + tokens <= limit;
        admitted.extend(fits.then_some((now, tokens)));
        fits
    })
}

fn limiters(limit: u64) -> [Limiter; 5] {
    let (mut start, mut full_at) = (0, 0);
    [
        counting(limit, |now| now - now % MINUTE),
        counting(limit, |now| now - (now - 23_456) % MINUTE),
        counting(limit, move |now| {
            start = if now >= start + MINUTE { now } else { start };
            start
        }),
        counting(limit, |now| now - MINUTE),
        Box::new(move |now, tokens| {
            let then = now.max(full_at) + tokens * MINUTE / limit;
            (then <= now + MINUTE).then(|| full_at = then).is_some()
        }),
    ]
}

/// Returns the verdict and the first workload's peak.
fn judged(flags: &str, admits: Limiter, timing: (u64, u64)) -> (&'static str, f64) {
    let (verdict, findings) = findings(flags, admits, |it| it.prompt + it.output, timing);
    (verdict, findings[0].peak)
}

/// The tokens that a limiter counts for a request.
type Count = fn(&Arrival) -> u64;

fn findings(flags: &str, mut admits: Limiter, count: Count, timing: (u64, u64)) -> (&'static str, Vec<judge::Finding>) {
    findings_by_request(flags, |now, request| admits(now, count(request)), timing)
}

/// Requests are sent `lag` late, and arrive after `delay`.
fn findings_by_request(
    flags: &str,
    mut admits: impl FnMut(u64, &Arrival) -> bool,
    (lag, delay): (u64, u64),
) -> (&'static str, Vec<judge::Finding>) {
    let (options, mut start_ms) = (options(&format!("--url gateway.invalid {flags}")), MINUTE);
    let (mut runs, mut records) = (Vec::new(), Vec::new());
    for Workload { name, windows, arrivals } in workload::plan(&options, &mut Random(1)).unwrap() {
        let outcomes = arrivals.into_iter().enumerate().map(|(number, arrival)| {
            let (id, sent_unix_ms) = (format!("{name}{number}"), start_ms + arrival.at.as_millis() as u64 + lag);
            let kind = if admits(sent_unix_ms, &arrival) { Kind::Admitted } else { Kind::Rejected };
            records.extend((kind == Kind::Admitted).then(|| Record {
                id: id.clone(),
                path: "",
                stream: false,
                arrived_unix_ms: sent_unix_ms + delay,
                prompt_tokens: arrival.prompt,
                completion_tokens: Some(arrival.output),
                service_us: None,
                status: 200,
            }));
            Outcome { id, arrival, sent_unix_ms, kind, ..Outcome::default() }
        });
        runs.push(Run { name, start_ms, windows, outcomes: outcomes.collect(), retry_after: None });
        start_ms += MINUTE * u64::from(windows + 1);
    }
    let report = Report::new(&options, &runs, &Judge::new(&options, &runs, &records, 0..start_ms));
    roxmltree::Document::parse(&report.chart()).unwrap();
    (report.verdict().name, report.findings)
}

#[test]
fn right_amount_passes() {
    let [fixed, ..] = limiters(100_000);
    assert_eq!(judged("", fixed, (0, 5)).0, "pass");
}

#[test]
#[ignore = "study: every limiter with every workload"]
fn every_kind_of_window_passes_with_the_right_amount() {
    for (number, limiter) in limiters(100_000).into_iter().enumerate() {
        assert_eq!(judged("", limiter, (0, 5)).0, "pass", "limiter {number}");
    }
}

#[test]
#[ignore = "study: every limiter with four amounts"]
fn every_kind_of_window_fails_with_a_wrong_amount() {
    for (limit, verdict) in
        [(50_000, "too_strict"), (85_000, "too_strict"), (120_000, "exceeded"), (300_000, "exceeded")]
    {
        for (number, limiter) in limiters(limit).into_iter().enumerate() {
            assert_eq!(judged("--workload steady,burst", limiter, (0, 5)).0, verdict, "limiter {number} of {limit}");
        }
    }
}

#[test]
fn wrong_amount_or_kind_of_window_fails() {
    let [fixed, ..] = limiters(300_000);
    assert!((judged("--workload steady", fixed, (0, 5)).1 - 3.0).abs() < 0.05);
    let [.., bucket] = limiters(100_000);
    assert_eq!(judged("--workload steady --kind sliding", bucket, (0, 5)).0, "exceeded");
}

#[test]
fn only_the_workloads_that_break_a_limiters_own_rule_are_called_exceeded() {
    let faults: [(&str, Count, &[&str]); 3] = [
        ("steady", |it| it.prompt + it.max_tokens, &[]),
        ("large,stream", |it| if it.is_stream { 0 } else { it.prompt + it.output }, &["stream"]),
        ("large,job", |it| it.prompt + it.output.min(400), &["job"]),
    ];
    for (workloads, count, expected) in faults {
        let [fixed, _, _, sliding, bucket] = limiters(100_000);
        for limiter in [fixed, sliding, bucket] {
            let (verdict, found) = findings(&format!("--workload {workloads}"), limiter, count, (0, 5));
            assert_eq!(Vec::from_iter(found.iter().filter(|it| it.is_exceeded).map(|it| it.workload)), expected);
            assert_ne!(verdict, "pass");
        }
    }
}

#[test]
fn a_limiter_passes_only_with_its_own_providers_counting() {
    let providers: [(&str, Count); 3] = [
        ("openai", |it| it.prompt.max(it.max_tokens)),
        ("azure", |it| it.prompt + it.max_tokens),
        ("bedrock", |it| it.prompt + 5 * it.output),
    ];
    for (own, count) in providers {
        for provider in ["none", "openai", "azure", "bedrock"] {
            let ([.., bucket], flags) =
                (limiters(100_000), format!("--workload stream --provider {provider} --kind bucket"));
            assert_eq!(findings(&flags, bucket, count, (0, 5)).0 == "pass", provider == own, "{own} as {provider}");
        }
    }
}

/// An ideal limiter that takes the prompt and `max_tokens`, and refunds the unused output when the response ends.
struct HoldingLimiter {
    kind: &'static str,
    limit: u64,
    admitted: Vec<(u64, Arrival)>,
}

impl HoldingLimiter {
    fn admits(&mut self, now: u64, request: &Arrival) -> bool {
        let start = match self.kind {
            "fixed" => now - now % MINUTE,
            "sliding" => now - MINUTE,
            _ => 0,
        };
        let mut changes = vec![(now, 0.0)];
        for (at, it) in self.admitted.iter().filter(|(at, _)| *at >= start) {
            changes.push((*at, (it.prompt + it.max_tokens) as f64));
            changes.push((at + it.service.as_millis() as u64, it.output as f64 - it.max_tokens as f64));
        }
        changes.retain(|(at, _)| *at <= now);
        changes.sort_by_key(|(at, _)| *at);
        let refill_per_ms = if self.kind == "bucket" { self.limit as f64 / MINUTE as f64 } else { 0.0 };
        let (mut taken, mut previous) = (0.0, 0);
        for (at, change) in changes {
            taken = (f64::max(taken - (at - previous) as f64 * refill_per_ms, 0.0) + change).max(0.0);
            previous = at;
        }
        let fits = taken + (request.prompt + request.max_tokens) as f64 <= self.limit as f64;
        self.admitted.extend(fits.then_some((now, *request)));
        fits
    }

    fn served(&self) -> f64 {
        self.admitted.iter().map(|(_, it)| (it.prompt + it.output) as f64).sum()
    }
}

#[test]
fn waste_with_holds_is_what_an_ideal_limiter_serves_in_addition() {
    for kind in ["bucket", "sliding", "fixed"] {
        for workload in ["slow", "burst"] {
            let flags = format!("--provider groq --kind {kind} --workload {workload}");
            let mut ideal = HoldingLimiter { kind, limit: 100_000, admitted: Vec::new() };
            let (verdict, found) = findings_by_request(&flags, |now, it| ideal.admits(now, it), (0, 0));
            assert!(verdict == "pass" && found[0].wasted <= 0.01, "{flags}: {found:?}");
            for limit in [50_000, 85_000] {
                let mut strict = HoldingLimiter { kind, limit, admitted: Vec::new() };
                let (verdict, found) = findings_by_request(&flags, |now, it| strict.admits(now, it), (0, 0));
                let lost = 1.0 - strict.served() / ideal.served();
                // The judge cannot move admitted requests, so it misses gaps that are smaller than one reservation. In
                // `slow`, that is up to 5.2% of the limit.
                let missed = lost - found[0].wasted;
                assert!((-0.01..0.06).contains(&missed), "{flags} at {limit}: lost {lost}, but {found:?}");
                assert_eq!(verdict, "too_strict", "{flags} at {limit}");
            }
        }
    }
}

#[test]
fn a_response_that_did_not_reach_the_stub_is_a_rejection_or_names_its_cause() {
    use crate::load::Requests;
    for (flags, status, body, expected) in [
        ("", 503, "", "Rejected"),
        ("", 402, "", "--reject-status 402"),
        ("--reject-status 402", 402, "", "Rejected"),
        ("", 200, r#"{"content":"word word "}"#, "cache"),
    ] {
        let gateway = Gateway::new(&options(&format!("--url gateway.invalid {flags}")), 1).unwrap();
        let response = axum::http::Response::builder().status(status).body(body.into()).unwrap();
        let results = format!("{:?}", [(); 10].map(|()| gateway.classify("a1", &Arrival::default(), &response)));
        assert!(results.contains(expected), "{results}");
    }
}

#[test]
fn a_needless_delay_fails_and_a_busy_machine_gives_no_verdict() {
    for (timing, verdict) in [((0, 5), "pass"), ((0, 3_000), "too_strict"), ((3_000, 5), "none")] {
        assert_eq!(judged("--workload fits", Box::new(|_, _| true), timing).0, verdict);
    }
}

#[tokio::test]
async fn only_one_request_is_sent_unless_it_reaches_the_stub() {
    for (status, message) in
        [(200, "without reaching the stub"), (401, "--header"), (307, "307"), (429, "rejected the first request")]
    {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (options, requests) =
            (options(&format!("--url {0},{0}", listener.local_addr().unwrap())), Arc::new(AtomicUsize::new(0)));
        let counter = requests.clone();
        let respond = move || async move {
            counter.fetch_add(1, Ordering::Relaxed);
            (StatusCode::from_u16(status).unwrap(), [("location", "/elsewhere")])
        };
        tokio::spawn(axum::serve(listener, axum::Router::new().fallback(respond)).into_future());
        let (gateway, workloads) = prepare(&options).unwrap();
        let error = format!("{:#}", verify(&options, gateway, &workloads).await.unwrap_err());
        assert!(error.contains(message) && requests.load(Ordering::Relaxed) == 1, "{error}");
    }
}
