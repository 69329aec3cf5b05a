//! Tests of the size of reservations.

use bytes::Bytes;

use super::*;
use crate::Margin;
use crate::layer::estimate::in_flight::Load;
use crate::layer::provider::accounting::Counted;

fn meter(reserve: Reserve) -> Meter {
    meter_in(Mode::Strict, reserve)
}

fn meter_in(mode: Mode, reserve: Reserve) -> Meter {
    metered(mode, reserve, [Quota::tokens(1_000).per_minute()])
}

fn metered<const N: usize>(mode: Mode, reserve: Reserve, quotas: [Quota; N]) -> Meter {
    Meter::new(Metering { reserve, ..Metering::default() }, mode, quotas.into())
}

fn call(prompt: u64, cap: Option<u64>, choices: u64) -> Call {
    Call { model: "m".into(), prompt, cap, choices, body: Bytes::new(), hide_usage: false }
}

fn claim(meter: &Meter, call: &Call) -> Claim {
    meter.estimate(call, &Prompts::new(call))
}

fn output(meter: &Meter, call: &Call) -> u64 {
    claim(meter, call).amount(Unit::OutputTokens)
}

fn learn(meter: &Meter, count: usize, output: u64) {
    let sizes = Sizes { tokens: 0, of: [400, 0, 0, 0] };
    (0..count).for_each(|_| {
        meter.learn(
            Used { bound: 400, prompt: 100, cached: 0, output: Some(output), windows: 0.0 },
            &sizes,
            Default::default(),
        )
    });
}

#[test]
fn max_tokens_bounds_each_choice() {
    assert_eq!(output(&meter(Reserve::Bound), &call(10, Some(50), 3)), 150);
    assert_eq!(output(&meter(Reserve::Bound), &call(10, None, 1)), 4_096);
}

#[test]
fn small_request_reserves_its_bound_and_large_one_an_estimate() {
    let meter = metered(Mode::Strict, Reserve::Auto, [Quota::tokens(10_000).per_minute()]);
    // Exactly 5% of the limit, then one token more.
    assert_eq!(claim(&meter, &call(200, Some(300), 1)).amount(Unit::Tokens), 500);
    assert_eq!(claim(&meter, &call(201, Some(300), 1)).amount(Unit::Tokens), 61 + 200);
    learn(&meter, 1_008, 150);
    assert_eq!(claim(&meter, &call(200, Some(300), 1)).amount(Unit::Tokens), 500);
    assert_eq!(claim(&meter, &call(204, Some(300), 1)).amount(Unit::Tokens), 51 + 150);
    // Never more than the bound.
    assert_eq!(claim(&meter, &call(2_000, Some(10), 2)).amount(Unit::Tokens), 500 + 20);
}

#[test]
fn many_requests_without_max_tokens_fit_a_small_limit() {
    for limit in [1_000, 4_000, 50_000, 80_000, 1_000_000] {
        let meter = metered(Mode::Strict, Reserve::Auto, [Quota::tokens(limit).per_minute()]);
        assert!(30 * claim(&meter, &call(limit / 200, None, 1)).amount(Unit::Tokens) <= limit, "{limit}");
    }
}

#[test]
fn default_output_applies_until_twenty_responses_are_known() {
    let meter = metered(Mode::Strict, Reserve::Auto, [Quota::tokens(100_000).per_minute()]);
    let tokens = |bytes: u64| claim(&meter, &call(bytes, None, 1)).amount(Unit::Tokens);
    // Exactly 5% of the limit, then one token more.
    assert_eq!([904, 905].map(tokens), [904 + 4_096, 272 + 500]);
    learn(&meter, 19, 400);
    assert_eq!(tokens(200), 200 + 4_096);
    learn(&meter, 1, 400);
    // One response of 2% of the limit is added to the 20 known ones.
    assert_eq!(tokens(200), 60 + (20 * 400 + 2_000) / 21);
}

#[test]
fn generous_max_tokens_is_not_reserved_once_responses_are_known() {
    let quotas = [Quota::tokens(1_000_000).per_minute()];
    let [auto, bound] = [Reserve::Auto, Reserve::Bound].map(|reserve| metered(Mode::Strict, reserve, quotas));
    [&auto, &bound].into_iter().for_each(|meter| learn(meter, 1_008, 100));
    let tokens = |meter, cap| claim(meter, &call(400, Some(cap), 1)).amount(Unit::Tokens);
    assert_eq!([500, 501, 16_384].map(|cap| tokens(&auto, cap)), [400 + 500, 100 + 100, 100 + 116]);
    assert_eq!(tokens(&bound, 16_384), 400 + 16_384);
    auto.flight.begin(Load { reserved: NOTHING, bound: 0, choices: 500, for_files: 0 });
    assert_eq!(tokens(&auto, 16_384), 100 + 166);
    learn(&auto, 16, 30_000);
    assert_eq!(output(&auto, &call(400, None, 1)), 30_000);
}

#[test]
fn prompt_is_tokenized_only_if_the_count_is_used() {
    let is_tokenized = |reserve, counted, responses, bytes, cap| {
        let metering = Metering { reserve, tokenizer: Tokenizer::O200k, ..Metering::default() };
        let meter = Meter::new(metering, Mode::Strict, vec![Quota::tokens(2_000_000).per_minute()]);
        let meter = meter.counting(Counting { counted, output: 1 });
        learn(&meter, responses, 100);
        claim(&meter, &call(bytes, cap, 1));
        meter.tokenizer_for(&call(bytes, cap, 1)) == Tokenizer::O200k
    };
    assert!(!is_tokenized(Reserve::Auto, Counted::Used, 20, 200_000, Some(4_096)));
    assert!(!is_tokenized(Reserve::Auto, Counted::Held, 20, 200_000, None));
    assert!(is_tokenized(Reserve::Auto, Counted::Used, 19, 200_000, None));
    assert!(is_tokenized(Reserve::Auto, Counted::Used, 20, 200_000, Some(500)));
    assert!(is_tokenized(Reserve::Auto, Counted::Used, 20, 500_000, None));
    assert!(is_tokenized(Reserve::Auto, Counted::Asked, 20, 200_000, None));
    assert!(is_tokenized(Reserve::Bound, Counted::Used, 20, 200_000, None));
}

#[test]
fn queued_request_estimate_depends_on_finished_responses() {
    // This mode has no surcharge, which would hide the estimate.
    let meter = metered(Mode::Observe, Reserve::Auto, [Quota::tokens(1_000_000).per_minute()]);
    let output = |cap| {
        let call = call(200, cap, 1);
        meter.outlook(&call, &Prompts::new(&call)).claim.amount(Unit::Tokens) - 200
    };
    assert_eq!(output(None), 4_096);
    learn(&meter, 5, 100);
    // The factor of 2 adds 100, reduced by 5% because the output of 100 is 5% of half of 4,096.
    assert_eq!(output(None), 195);
    learn(&meter, 15, 100);
    assert_eq!(output(None), 100);
    for (choices, expected) in [(60, 385), (10_000, 4_096)] {
        meter.flight.begin(Load { reserved: NOTHING, bound: 0, choices, for_files: 0 });
        assert_eq!((output(None), output(Some(300))), (expected, 300));
    }
}

#[test]
fn expected_refunds_survive_reload_and_follow_provider_accounting() {
    let (before, call) = (meter(Reserve::Bound), call(100, Some(300), 1));
    let load = Load { reserved: claim(&before, &call), bound: 100, choices: 1, for_files: 0 };
    let back = |counted| {
        let meter = meter(Reserve::Bound).counting(Counting { counted, output: 1 }).after(Some(&before));
        meter.outlook(&call, &Prompts::new(&call)).back
    };
    before.flight.begin(load);
    assert_eq!(back(Counted::Used), Claim::prompt_and_output(100 - 20, 300 - 16).with(Unit::Requests, 0));
    assert_eq!(back(Counted::Asked).amount(Unit::Tokens), 0);
    before.flight.end(load);
    assert_eq!(back(Counted::Used), NOTHING);
}

#[test]
fn output_limit_reserves_expected_output() {
    let quotas = [Quota::tokens(10_000_000).per_minute(), Quota::output_tokens(8_000).per_minute()];
    let meter = metered(Mode::Strict, Reserve::Auto, quotas);
    let claim = claim(&meter, &call(1_000, Some(4_000), 1));
    assert_eq!((claim.amount(Unit::Tokens), claim.amount(Unit::OutputTokens)), (5_000, 160));
    let bound = metered(Mode::Strict, Reserve::Bound, quotas);
    assert_eq!(output(&bound, &call(1_000, Some(32_000), 1)), 32_000);
}

#[test]
fn claim_follows_provider_accounting() {
    let counted = |counted: Counted, output: u64, cap: Option<u64>| {
        let meter = metered(Mode::Strict, Reserve::Bound, [Quota::tokens(10_000).per_minute()]);
        claim(&meter.counting(Counting { counted, output }), &call(1_000, cap, 2)).amount(Unit::Tokens)
    };
    // A prompt is expected to have 0.3 tokens for each byte.
    assert_eq!(counted(Counted::Asked, 1, Some(50)), 300 + 2 * 50);
    assert_eq!(counted(Counted::Larger, 1, Some(50)), 300);
    assert_eq!(counted(Counted::Larger, 1, Some(500)), 1_000);
    assert_eq!(counted(Counted::Asked, 1, None), 300);
    assert_eq!(counted(Counted::Used, 5, Some(50)), 1_000 + 2 * 50 * 5);
}

#[test]
fn held_max_tokens_is_reserved_without_output_weight() {
    let meter = metered(Mode::Strict, Reserve::Auto, [Quota::tokens(200_000).per_minute()]);
    let meter = meter.counting(Counting { counted: Counted::Held, output: 5 });
    let tokens = |bytes, cap| claim(&meter, &call(bytes, Some(cap), 1)).amount(Unit::Tokens);
    assert_eq!([tokens(90_000, 32_000), tokens(90_000, 1_000)], [27_000 + 32_000, 27_000 + 5 * 500]);
    assert_eq!(tokens(1_000, 1_000), 1_000 + 5 * 1_000);
}

#[test]
fn estimate_fits_with_weighted_output() {
    let meter = meter(Reserve::Learned).counting(Counting { output: 5, ..Counting::default() });
    assert_eq!(claim(&meter, &call(100, None, 1)).amount(Unit::Tokens), 100 + 5 * 180);
}

#[test]
fn prompt_is_rejected_only_if_unlikely_to_fit() {
    let meter = metered(Mode::Strict, Reserve::Auto, [Quota::tokens(100_000).per_minute()]);
    let tokens = |bytes: u64| claim(&meter, &call(bytes, Some(32_000), 1)).amount(Unit::Tokens);
    assert_eq!(tokens(87_000), 26_100 + 500);
    assert_eq!(tokens(390_000), 100_000);
    assert!(tokens(450_000) > 100_000);
}

#[test]
fn estimate_never_makes_a_request_too_large() {
    assert_eq!(output(&meter(Reserve::Learned), &call(100, None, 2)), 900);
    let sum = Mode::Sum { margin: Margin::Fixed(Portion::percent(10)) };
    assert_eq!(output(&meter_in(sum, Reserve::Learned), &call(100, None, 1)), 800);
    // `Reserve::Bound` is never clamped, because it must remain an upper bound.
    assert_eq!(output(&meter(Reserve::Bound), &call(100, None, 1)), 4_096);
}

#[test]
fn learned_output_is_between_one_and_max_tokens() {
    let meter = meter(Reserve::Learned);
    learn(&meter, 20, 100);
    assert_eq!(output(&meter, &call(0, Some(500), 1)), 100);
    assert_eq!(output(&meter, &call(0, Some(500), 3)), 300);
    assert_eq!(output(&meter, &call(0, Some(50), 3)), 150);
    let nothing = self::meter(Reserve::Learned);
    learn(&nothing, 20, 0);
    assert_eq!(output(&nothing, &call(0, None, 1)), 1, "the output estimate is at least one token");
}

#[test]
fn only_buckets_reserve_the_mean_and_not_for_a_prompt_that_a_stream_reports() {
    let fixed = Quota::tokens(1_000_000).per_minute();
    let bucket = fixed.bucket(1_000_000);
    let hourly = Quota::tokens(50_000_000).per(std::time::Duration::from_secs(3_600));
    let reserves_mean = |quotas: &[Quota], is_reported_early| {
        let metering = Metering { cached_input: Some(Portion::ZERO), ..Metering::default() };
        let meter = Meter::new(metering, Mode::Strict, quotas.into());
        for number in 0..1_008 {
            let (prompt, output) = if number % 20 == 0 { (100_000, 10_000) } else { (1_000, 100) };
            meter.learn(
                Used { bound: 400_000, prompt, cached: 0, output: Some(output), windows: 0.0 },
                &Prompt::text(400_000).sizes(),
                Default::default(),
            );
        }
        let call = call(400_000, Some(32_000), 1);
        let claim = meter.estimate(&call, &Prompts::new(&call).reported_early(is_reported_early));
        [(Unit::InputTokens, 5_950), (Unit::OutputTokens, 595)]
            .map(|(unit, mean)| claim.amount(unit).abs_diff(mean) < 30)
    };
    assert_eq!(reserves_mean(&[bucket], false), [true, true]);
    assert_eq!(reserves_mean(&[bucket, hourly], false), [true, true]);
    assert_eq!(reserves_mean(&[bucket], true), [false, true]);
    assert_eq!(reserves_mean(&[bucket, fixed], false), [false, false]);
}

proptest::proptest! {
    #[test]
    fn surcharge_fits_the_limit_and_comes_off_again(
        amounts in [100..1_000_000_u64, 100..1_000_000, 100..100_000],
        (bytes, cap, choices) in (0..2_000_000_u64, proptest::option::of(0..100_000_u64), 1..100_u64),
        profile in proptest::sample::select(crate::layer::parts::Profile::all().each_ref().to_vec()),
    ) {
        let quotas = [Quota::tokens(amounts[0]), Quota::input_tokens(amounts[1]), Quota::output_tokens(amounts[2])];
        let meter = metered(Mode::Strict, Reserve::Auto, quotas.map(|it| it.per_minute())).counting(profile.counting);
        meter.flight.begin(Load { reserved: NOTHING, bound: 0, choices: 1, for_files: 0 });
        let call = call(bytes, cap, choices);
        let (estimate, reserved) = (claim(&meter, &call), meter.claim(&call, &Prompts::new(&call)));
        for (unit, amount) in TOKENS.into_iter().zip(amounts) {
            proptest::prop_assert!(reserved.amount(unit) <= amount.max(estimate.amount(unit)), "{reserved:?}");
        }
        proptest::prop_assert_eq!(meter.without_surcharge(reserved, (&call, &Prompts::new(&call))), estimate);
    }
}

#[test]
fn cache_refunds_are_expected_only_in_input_limits() {
    let [plain, refunding] = [false, true].map(|refunds| {
        let meter = metered(Mode::Strict, Reserve::Auto, [Quota::input_tokens(450_000).per_minute()]);
        let meter = meter.refunding_cached_input(refunds);
        let used = Used { bound: 200_000, prompt: 50_000, cached: 48_000, output: Some(400), windows: 0.0 };
        (0..30).for_each(|_| meter.learn(used, &Sizes { tokens: 0, of: [200_000, 0, 0, 0] }, Default::default()));
        let call = call(200_000, Some(32_000), 1);
        meter.flight.begin(Load { reserved: claim(&meter, &call), bound: call.prompt, choices: 1, for_files: 0 });
        meter.outlook(&call, &Prompts::new(&call))
    });
    assert_eq!(plain.claim, refunding.claim);
    assert_eq!(plain.likely.amount(Unit::Tokens), refunding.likely.amount(Unit::Tokens));
    assert!(plain.back.amount(Unit::InputTokens) < 1_000, "{plain:?}");
    assert!(refunding.back.amount(Unit::InputTokens) > 47_000, "{refunding:?}");
    assert!(refunding.likely.amount(Unit::InputTokens) < 3_000, "{refunding:?}");
}
