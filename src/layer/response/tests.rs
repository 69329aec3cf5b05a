//! The charges for every combination of settings, response and ending, compared with `charges.txt`.
//!
//! After an intended change, run the test with `QUOTUM_RECORD=1` and review the difference in that file.

use std::fmt::Write;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use http::{HeaderMap, StatusCode, header};

use self::Reply::{Body, Events, Nothing, Unsent};
use crate::layer::estimate::in_flight::Load;
use crate::layer::parts::*;
use crate::layer::{AnthropicMessages, Call, Dialect, Metering, OpenAiChat, OpenAiResponses, Reserve, Unreported};
use crate::ledger::Zone;
use crate::{Budget, Claim, Clock, Limiter, Quota, Timestamp, Unit};

const USAGE: &str = r#"{"choices":[],"usage":{"prompt_tokens":70,"completion_tokens":40,"total_tokens":110,"prompt_tokens_details":{"cached_tokens":50}}}"#;
const TEXT: &str = r#"{"choices":[{"delta":{"content":"0123456789"},"message":{"content":"0123456789"}}]}"#;
const RUNNING_ZERO: &str =
    r#"{"choices":[{"delta":{"content":"four"}}],"usage":{"prompt_tokens":0,"completion_tokens":0}}"#;
const START_ZERO: &str = r#"{"type":"message_start","message":{"usage":{"input_tokens":0}}}"#;
const RUNNING: &str = r#"{"choices":[{"delta":{"content":"abc"}}],"usage":{"prompt_tokens":70,"completion_tokens":1}}"#;
const IMPLAUSIBLE: &str = r#"{"choices":[],"usage":{"prompt_tokens":70,"completion_tokens":99999999999}}"#;
const ERROR: &str = r#"{"error":{"message":"no"}}"#;
const START: &str = r#"{"type":"message_start","message":{"usage":{"input_tokens":20,"cache_read_input_tokens":50,"output_tokens":1}}}"#;
const QUEUED: &str = r#"{"object":"response","status":"queued","background":true,"output":[],"usage":null}"#;
const ZERO_USAGE: &str = r#"{"choices":[{"text":"0123456789"}],"usage":{"prompt_tokens":0,"completion_tokens":0}}"#;
const ZERO_PROMPT: &str = r#"{"choices":[{"text":"0123456789"}],"usage":{"prompt_tokens":0,"completion_tokens":40}}"#;
const ZERO_OUTPUT: &str = r#"{"choices":[{"text":"0123456789"}],"usage":{"prompt_tokens":70,"completion_tokens":0}}"#;
const EMPTY: &str =
    r#"{"choices":[{"message":{"role":"assistant","content":""}}],"usage":{"prompt_tokens":70,"completion_tokens":0}}"#;
const CACHED: &str =
    r#"{"content":[{"text":"abc"}],"usage":{"input_tokens":0,"cache_read_input_tokens":70,"output_tokens":40}}"#;
const ROLE: &str = r#"{"choices":[{"delta":{"role":"assistant","content":""}}]}"#;
const NO_OUTPUT: &str = r#"{"choices":[],"usage":{"prompt_tokens":70,"completion_tokens":0}}"#;
const FAILED_ZERO: &str = r#"{"type":"response.failed","response":{"usage":{"input_tokens":0,"output_tokens":0}}}"#;

#[derive(Clone, Copy)]
enum Reply {
    Unsent,
    Nothing,
    /// A status, a content encoding and a body.
    Body(u16, &'static str, &'static str),
    Events(&'static [&'static str]),
}

const REPLIES: [(&str, &dyn Dialect, Reply); 33] = [
    ("not sent", &OpenAiChat, Unsent),
    ("no response", &OpenAiChat, Nothing),
    ("usage", &OpenAiChat, Body(200, "identity", USAGE)),
    ("no usage", &OpenAiChat, Body(200, "identity", TEXT)),
    ("implausible usage", &OpenAiChat, Body(200, "identity", IMPLAUSIBLE)),
    ("background", &OpenAiResponses, Body(200, "identity", QUEUED)),
    ("gzip", &OpenAiChat, Body(200, "gzip", "")),
    ("400", &OpenAiChat, Body(400, "identity", ERROR)),
    ("408", &OpenAiChat, Body(408, "identity", ERROR)),
    ("429", &OpenAiChat, Body(429, "identity", ERROR)),
    ("500", &OpenAiChat, Body(500, "identity", ERROR)),
    ("500 with usage", &OpenAiChat, Body(500, "identity", USAGE)),
    ("500 in gzip", &OpenAiChat, Body(500, "gzip", "")),
    ("504", &OpenAiChat, Body(504, "identity", ERROR)),
    ("529", &OpenAiChat, Body(529, "identity", ERROR)),
    ("stream with usage", &OpenAiChat, Events(&[TEXT, USAGE])),
    ("stream without usage", &OpenAiChat, Events(&[TEXT, "[DONE]"])),
    ("stream without an end", &OpenAiChat, Events(&[TEXT])),
    ("stream with late error", &OpenAiChat, Events(&[TEXT, ERROR])),
    ("long stream", &OpenAiChat, Events(&[TEXT; 250])),
    ("stream with running usage", &OpenAiChat, Events(&[RUNNING])),
    ("stream with prompt usage", &AnthropicMessages, Events(&[START])),
    ("stream with zero usage", &OpenAiChat, Events(&[RUNNING_ZERO])),
    ("stream with zero prompt", &AnthropicMessages, Events(&[START_ZERO])),
    ("stream with error", &OpenAiChat, Events(&[ERROR])),
    ("zero usage", &OpenAiChat, Body(200, "identity", ZERO_USAGE)),
    ("zero prompt", &OpenAiChat, Body(200, "identity", ZERO_PROMPT)),
    ("zero output", &OpenAiChat, Body(200, "identity", ZERO_OUTPUT)),
    ("empty answer", &OpenAiChat, Body(200, "identity", EMPTY)),
    ("wholly cached", &AnthropicMessages, Body(200, "identity", CACHED)),
    ("stream with zero output", &OpenAiChat, Events(&[TEXT, NO_OUTPUT])),
    ("empty stream", &OpenAiChat, Events(&[ROLE, NO_OUTPUT])),
    ("failure with zero usage", &OpenAiResponses, Events(&[FAILED_ZERO])),
];

/// The columns of the table. Those that name a provider use its profile.
const SETTINGS: [&str; 7] = ["default", "no max_tokens", "bound", "counted", "cancellable", "azure", "bedrock"];

struct StoppedClock;

impl Clock for StoppedClock {
    fn now(&self) -> Timestamp {
        Timestamp::from_unix_ms(1_700_000_010_000)
    }
}

impl AttemptObserver for OnceLock<Settlement> {
    fn first_token(&self) {}

    fn settled(&self, settlement: Settlement) {
        self.set(settlement).unwrap();
    }
}

/// Runs one request. Returns its outcome, and its cell of the table.
async fn run(settings: &str, dialect: &dyn Dialect, reply: Reply, ending: &str) -> (Outcome, String) {
    let quotas = [Quota::tokens(50_000).per_minute()];
    let limiter = Limiter::builder().clock(StoppedClock).deployment("d", quotas).build().unwrap();
    let (handle, profile) = (limiter.handle("d").unwrap(), Profile::named(settings).unwrap_or(Profile::none()));
    let metering = Metering {
        reserve: if settings == "bound" { Reserve::Bound } else { Reserve::Auto },
        unreported: if settings == "counted" { Unreported::Counted } else { Unreported::Reserved },
        cached_input: profile.cached_input,
        ..Metering::default()
    };
    let meter = Arc::new(Meter::of(&handle, metering).counting(profile.counting));
    let cap = (settings != "no max_tokens").then_some(3_000);
    let call = Call { model: "m".into(), prompt: 300, cap, choices: 1, body: Bytes::new(), hide_usage: false };
    let request = (&call, &Prompts::new(&call));

    let shown = CallerLabels { each: "user".into(), who: "a".into() };
    let caller = limiter.callers("user", quotas).unwrap().caller(["a"]);
    let payers = [Payer { caller, estimates: Arc::default(), shown: shown.clone() }];
    let budgets = limiter.budgets("all", [Budget::usd(1).per_day(Zone::UTC)]).unwrap();
    let budgets = [("d", Owner::Deployment("d".into())), ("a", Owner::Caller(shown))].map(|(name, owner)| {
        BudgetPayer { account: budgets.caller([name]), owner, is_observed: false, estimates: None }
    });
    let mut price = Price::default();
    for (part, dollars) in [(Part::Input, 1.0), (Part::CachedInput, 0.1), (Part::Output, 2.0)] {
        price.set(part, 0, Tier::STANDARD, Rate::per_million(dollars).unwrap());
    }
    let spend = Spend::new(
        Quote::new(PriceList::only(price), &meter, request, (dialect.path(), &call.body, Bulk::none())).unwrap(),
    );

    // Beside another request, this one reserves a surcharge, which no cell of the table may include.
    meter.flight.begin(Load { reserved: Claim::NOTHING, bound: 0, choices: 1, for_files: 0 });
    let permit = handle.try_acquire(meter.claim(request.0, request.1)).unwrap().into_owned();
    let (mut charge, settlement) =
        (Charge::new(permit, meter.clone(), Arc::new(()), request), Arc::new(OnceLock::new()));
    charge.attach_callers(reserve(&payers, &Demand::new(request, [&*meter]), &()).await.unwrap());
    charge.attach_spend(Some(spend.reserve([&budgets, &[]], |_| Default::default()).await.unwrap()));
    charge.attach_observer(settlement.clone());
    if settings == "cancellable" {
        charge.allow_cancellation();
    }
    tokio::time::advance(std::time::Duration::from_secs(1)).await;
    play(charge, &call, dialect, reply, ending);

    let settlement: Settlement = *settlement.get().unwrap();
    let [deployment, caller] = [handle.standings(), payers[0].caller.standings()].map(|standings| standings[0].used);
    let [total, of_caller] = budgets.map(|payer| payer.account.standings()[0].used);
    assert_eq!((settlement.charged, settlement.charged_to_caller.unwrap_or(0)), (deployment, caller));
    let cost = settlement.cost.unwrap();
    assert_eq!((cost.total, cost.caller.unwrap_or_default()), (total, of_caller));
    assert_eq!(meter.refundable().amount(Unit::Tokens), 0, "the request is still counted as in flight");
    (settlement.outcome, format!("{deployment} {caller} {} {}", total.micros(), of_caller.micros()))
}

fn play(mut charge: Charge, call: &Call, dialect: &dyn Dialect, reply: Reply, ending: &str) {
    if !matches!(reply, Unsent) {
        charge.start();
    }
    let (status, (name, value), body) = match reply {
        Unsent | Nothing if ending == "dropped" => return,
        Unsent | Nothing => {
            charge.observation().responded(None);
            return charge.finish(if matches!(reply, Unsent) { Ending::Unsent } else { Ending::Failed });
        }
        Body(status, encoding, body) => (status, (header::CONTENT_ENCODING, encoding), body.to_owned()),
        Events(all) => {
            (200, (header::CONTENT_TYPE, "text/event-stream"), all.iter().map(|it| format!("data: {it}\n\n")).collect())
        }
    };
    let mut headers = HeaderMap::from_iter([(name, value.parse().unwrap())]);
    let mut form = form(StatusCode::from_u16(status).unwrap(), &mut headers, &mut charge, call);
    form.read(&mut charge, dialect, body.into());
    match ending {
        "complete" => drop(form.ended(&mut charge, dialect)),
        "broken" => form.broke(&mut charge, dialect),
        _ => {}
    }
}

#[tokio::test(start_paused = true)]
async fn charges_match_the_recorded_table() {
    let mut table = format!(
        "A prompt of 300 bytes with max_tokens 3000, at $1, $0.10 (cached) and $2 (output) per million tokens.\n\
         Each response ends after a second.\n\
         Each cell: tokens of the deployment and of the caller, then millionths of a dollar of both.\n\n{:36}{}outcome\n",
        "",
        SETTINGS.map(|name| format!("{name:23}")).concat()
    );
    for (name, dialect, reply) in REPLIES {
        for ending in &["complete", "broken", "dropped"][usize::from(matches!(reply, Unsent | Nothing))..] {
            write!(table, "{name:26}{ending:10}").unwrap();
            let mut outcomes = Vec::new();
            for settings in SETTINGS {
                let (outcome, cell) = run(settings, dialect, reply, ending).await;
                write!(table, "{cell:22} ").unwrap();
                outcomes.push(format!("{outcome:?}"));
            }
            outcomes.dedup();
            writeln!(table, "{}", outcomes.join(" ")).unwrap();
        }
    }
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/src/layer/response/charges.txt");
    if std::env::var_os("QUOTUM_RECORD").is_some() {
        std::fs::write(path, &table).unwrap();
    }
    let recorded = std::fs::read_to_string(path).unwrap();
    table.lines().zip(recorded.lines()).for_each(|(now, before)| assert_eq!(now, before));
    assert_eq!(table.len(), recorded.len());
}

#[tokio::test(start_paused = true)]
async fn usage_is_read_for_a_second_after_a_client_leaves_a_finished_stream() {
    use http_body_util::BodyExt;

    struct Upstream(tokio::sync::mpsc::UnboundedReceiver<&'static str>);
    impl http_body::Body for Upstream {
        type Data = Bytes;
        type Error = ();

        fn poll_frame(
            mut self: std::pin::Pin<&mut Self>,
            cx: &mut std::task::Context<'_>,
        ) -> std::task::Poll<Option<Result<http_body::Frame<Bytes>, ()>>> {
            self.0.poll_recv(cx).map(|event| Some(Ok(http_body::Frame::data(format!("data: {}\n\n", event?).into()))))
        }
    }

    for (choices, delay_ms, outcome) in [(1, 900, Outcome::Reported), (1, 1_100, Outcome::Cut), (2, 900, Outcome::Cut)]
    {
        let limiter =
            Limiter::builder().deployment("d", [Quota::tokens(50_000).per_minute()]).max_parallel_requests("d", 2);
        let slots = limiter.build().unwrap().handle("d").unwrap().slots().unwrap();
        let call = Call { model: "m".into(), prompt: 9, cap: Some(99), choices, body: Bytes::new(), hide_usage: true };
        let mut charge = Charge::of_callers(Vec::new(), Arc::new(()), (&call, &Prompts::new(&call)));
        let (settlement, (send, events)) =
            (Arc::new(OnceLock::<Settlement>::new()), tokio::sync::mpsc::unbounded_channel());
        charge.attach_observer(settlement.clone());
        charge.start();
        let (dialect, form) = (Arc::new(crate::layer::OpenAiChat), super::body::Form::stream(true));
        let body = super::body::Metered::new(Upstream(events), charge, dialect, form, std::time::Duration::MAX);
        let mut body = super::late_usage::LateUsage::new(
            body.with_slots(slots.try_acquire().ok(), vec![slots.try_acquire().unwrap()]),
        );
        send.send(r#"{"choices":[{"delta":{},"finish_reason":"stop"}]}"#).unwrap();
        body.frame().await.unwrap().unwrap();
        drop(body);
        let free = [(); 2].map(|()| slots.try_acquire());
        assert_eq!(
            free.map(|slot| slot.is_ok()),
            [true, choices == 2],
            "only the deployment's slot is held while reading"
        );
        tokio::time::sleep(std::time::Duration::from_millis(delay_ms)).await;
        let _ =
            send.send(r#"{"choices":[],"usage":{"prompt_tokens":3,"completion_tokens":4}}"#).and(send.send("[DONE]"));
        send.closed().await;
        assert_eq!(settlement.get().unwrap().outcome, outcome, "{choices} choices, after {delay_ms} ms");
    }
}

#[tokio::test]
async fn cache_refunds_apply_when_a_stream_reports_its_prompt_and_not_to_callers() {
    let quotas = [Quota::tokens(50_000).per_minute(), Quota::input_tokens(50_000).per_minute()];
    let limiter = Limiter::builder().clock(StoppedClock).deployment("d", quotas).build().unwrap();
    let handle = limiter.handle("d").unwrap();
    let meter = Arc::new(Meter::of(&handle, Metering::default()).refunding_cached_input(true));
    let call = Call { model: "m".into(), prompt: 300, cap: Some(9), choices: 1, body: Bytes::new(), hide_usage: false };
    let request = (&call, &Prompts::new(&call));
    let caller = limiter.callers("user", quotas).unwrap().caller(["a"]);
    let shown = CallerLabels { each: "user".into(), who: "a".into() };
    let payers = [Payer { caller, estimates: Arc::default(), shown }];
    let input = || {
        [handle.standings(), payers[0].caller.standings()]
            .map(|all| all.iter().find(|it| it.quota.unit() == Unit::InputTokens).unwrap().used)
    };

    let permit = handle.try_acquire(meter.claim(request.0, request.1)).unwrap().into_owned();
    let mut charge = Charge::new(permit, meter.clone(), Arc::new(()), request);
    charge.attach_callers(reserve(&payers, &Demand::new(request, [&*meter]), &()).await.unwrap());
    charge.start();
    let mut headers = HeaderMap::from_iter([(header::CONTENT_TYPE, "text/event-stream".parse().unwrap())]);
    let mut form = form(StatusCode::OK, &mut headers, &mut charge, &call);
    form.read(&mut charge, &AnthropicMessages, format!("data: {START}\n\n").into());
    assert_eq!(input()[0], 20);
    drop(charge);
    assert_eq!(input(), [20, 70]);
}
