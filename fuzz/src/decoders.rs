//! Fuzz targets for the decoders of untrusted input from the network and from files.
//!
//! Each function takes arbitrary bytes and asserts properties that must hold for any input. None may panic or hang. The
//! input comes from the fuzzer, or from `tests/corpus.rs`, which replays and mutates the saved corpus.

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use quotum::cluster::KeyRing;
use quotum::cluster::fragment::{Assembled, Assembler, MAX_SPLIT};
use quotum::cluster::frame::{Frames, MAX_PAYLOAD};
use quotum::cluster::inbox::{Content, Inbox};
use quotum::cluster::wire;
use quotum::config::pattern::Wildcard;
use quotum::layer::parts::{Framing, JsonElider, MAX_INLINE, Operation, Profile, boundary, outline};
use quotum::layer::{
    AnthropicMessages, Dialect, Estimate, OpenAiChat, OpenAiCompletions, OpenAiEmbeddings, OpenAiResponses, Other,
    ReadUsage, Report, Tokenizer,
};
use quotum::ledger::{
    Contact, Directory, Endpoint, Gone, Message, PART, ReplicaId, RosterSettings, Saved, StateStore, Timestamp,
};
use quotum::{Claim, Clock, Limiter, Quota};

const NOW: Timestamp = Timestamp::from_unix_ms(1_763_856_065_000);
const US: ReplicaId = ReplicaId::from_bits(1 << 80);
const PEER: ReplicaId = ReplicaId::from_bits(2 << 80);

/// Returns the gossip key that the corpus is encrypted with.
pub fn keys() -> KeyRing {
    KeyRing::of([1; 32])
}

/// Feeds the bytes in as a raw datagram, and then as a correctly encrypted payload. The second form reaches the code
/// after decryption.
pub fn frame(bytes: &[u8]) {
    let mut inbox = Inbox::new(Frames::new(keys(), "test", US));
    let opened = inbox.receive(&mut bytes.to_vec(), NOW);
    if let Ok(received) = opened {
        assert_ne!(received.contact.from, US, "a received frame must not have our own id");
    }
    let payload = &bytes[..bytes.len().min(MAX_PAYLOAD)];
    let mut sealed = Frames::new(keys(), "test", PEER).seal(Some(US), NOW, None, [7; 24], payload);
    if let Ok(received) = inbox.receive(&mut sealed, NOW) {
        assert_eq!(received.contact, Contact { from: PEER, sent_at: NOW, echo: None });
        if let Content::Messages(messages) = received.content {
            assert!(!payload.is_empty() || messages.is_empty());
        }
    }
}

/// Reassembles a sequence of fragments from several senders. Each record has one byte for the sender, two for the
/// length, and then the payload. The result must never exceed the largest message that can be sent.
pub fn fragment(bytes: &[u8]) {
    let (mut assembler, mut rest, mut now) = (Assembler::default(), bytes, NOW);
    while let Some(([sender, high, low], behind)) = rest.split_first_chunk::<3>() {
        let length = usize::from(u16::from_be_bytes([*high, *low])).min(behind.len());
        let (payload, left) = behind.split_at(length);
        rest = left;
        now = now.next();
        let from = ReplicaId::from_bits((*sender).into());
        if let Ok(Assembled::Whole(_, whole)) = assembler.accept(from, payload, now) {
            assert!(whole.len() <= MAX_SPLIT.max(payload.len()));
        }
    }
}

/// A clock that always returns `NOW`.
struct FixedClock;

impl Clock for FixedClock {
    fn now(&self) -> Timestamp {
        NOW
    }
}

/// Decodes authenticated gossip messages. They must round-trip, and a ledger that receives them must keep working.
/// SECURITY.md describes the damage that a lying peer can do.
pub fn row(bytes: &[u8]) {
    let Ok(messages) = wire::decode(PEER, bytes) else { return };

    // The decoder skips unknown data, so only the messages can be compared, and not the bytes.
    let mut again = Vec::new();
    wire::encode(PEER, &messages, &mut again);
    assert_eq!(wire::decode(PEER, &again).as_ref(), Ok(&messages));

    receive(messages);
}

fn receive(messages: Vec<Message>) {
    let quota = Quota::tokens(100).per_minute();
    let builder = Limiter::builder().clock(FixedClock).deployment("gpt", [quota]).classes("gpt", [("prod", 1)]);
    let Ok(limiter) = builder.build() else { return };
    let slot = Endpoint { node: "us".into(), addr: ([10, 0, 0, 1], 7946).into(), exclusive: true };
    let settings = RosterSettings { directory: Directory::Name, ..RosterSettings::default() };
    limiter
        .attach(US, slot, settings, std::time::Duration::from_millis(100))
        .expect("the limiter is attached only once");
    limiter.with_ledger(|ledger, now| {
        ledger.handle_contact(Contact { from: PEER, sent_at: NOW, echo: Some(NOW) }, now);
        messages.into_iter().for_each(|message| ledger.handle_message(PEER, message, now));
        ledger.handle_tick(now);
        ledger.check_invariants();
        while ledger.poll_transmit().is_some() {}
    });
    let _ = limiter.status();
    let Ok(handle) = limiter.handle("gpt") else { return };
    for _ in 0..5 {
        let Ok(mut permit) = handle.try_acquire(Claim::tokens(30)) else { break };
        permit.start();
        permit.settle(40);
    }
    limiter.with_ledger(|ledger, now| ledger.handle_tick(now));
}

/// Parses the bytes as a request body, a response body and a stream event of each API.
pub fn usage(bytes: &[u8]) {
    // Shortening a long response must not change its reported usage, even if it arrives in several chunks.
    let (first, second) = bytes.split_at(bytes.len() / 3);
    let mut abridged = JsonElider::default();
    abridged.push(first);
    abridged.push(second);
    assert!(abridged.text().len() <= bytes.len() + 1);
    assert_eq!(OpenAiChat.report(abridged.text()), OpenAiChat.report(bytes));
    let has_output = quotum::layer::parts::has_generated_text(bytes);
    let dialects: [&dyn Dialect; 5] =
        [&OpenAiChat, &OpenAiCompletions, &OpenAiEmbeddings, &OpenAiResponses, &AnthropicMessages];
    for dialect in dialects.into_iter().chain(Operation::ALL.iter().map(|it| it as &dyn Dialect)) {
        let event = dialect.event(bytes);
        let _ = dialect.text_bytes(bytes);
        for report in [dialect.report(bytes), event.report] {
            let Report::Told(tally) = report else { continue };
            for usage in [tally, tally.without_missing(true, has_output)].iter().filter_map(|tally| tally.usage()) {
                assert!(usage.cached <= usage.prompt && usage.total >= usage.completion);
            }
        }
        if let Ok((call, _)) = quotum::layer::parts::read(dialect, Bytes::copy_from_slice(bytes)) {
            assert!(call.choices > 0 && !call.body.is_empty());
            assert_eq!(dialect.prompt(&call, Tokenizer::Bytes), call.prompt);
        }
    }
    outlined(dialects[bytes.len() % dialects.len()], bytes, None);
}

/// Parses AWS's event stream. Every byte is forwarded, and the events do not depend on the size of the chunks.
pub fn aws_events(bytes: &[u8]) {
    let [whole, in_chunks] = [usize::MAX, 1 + bytes.len() % 23].map(|size| {
        let mut framing = Framing::of(b"application/vnd.amazon.eventstream").expect("a known media type");
        let (mut forwarded, mut events) = (Vec::new(), Vec::new());
        for chunk in bytes.chunks(size) {
            forwarded.extend(framing.push(Bytes::copy_from_slice(chunk), |json| {
                events.push(Operation::ALL.map(|operation| operation.event(json)));
                true
            }));
        }
        forwarded.extend(framing.rest(|_| true));
        assert!(forwarded == bytes);
        events
    });
    assert_eq!(whole, in_chunks);
}

/// Pads the body with spaces so that it counts as large. Parsing and editing its outline must give the same result as
/// using the full body.
fn outlined(dialect: &dyn Dialect, bytes: &[u8], boundary: Option<&str>) {
    let body = Bytes::from([bytes, &[b' '; MAX_INLINE + 1]].concat());
    let Ok((outline, bulk)) = outline(&body, boundary) else { return };
    assert!(bulk.chunks(outline.clone()).concat() == body);
    let Ok((call, prompt)) = dialect.read_outline(outline, &bulk) else { return };
    let edited = bulk.chunks(call.body_for(Some("another"))).concat();
    // A form whose first line is not its boundary may be read differently.
    if boundary.is_none_or(|boundary| bytes.starts_with(format!("--{boundary}\r\n").as_bytes())) {
        let (whole, expected) = dialect.read(body).expect("the outline parsed, so the full body must parse");
        assert!(prompt == expected && call.model == whole.model && edited == whole.body_for(Some("another")));
    }
}

/// Parses a content type line followed by a form body. If it parses, it must have a model that can be replaced.
pub fn form(bytes: &[u8]) {
    let end = bytes.iter().position(|byte| *byte == b'\n').unwrap_or(bytes.len());
    let (kind, body) = (String::from_utf8_lossy(&bytes[..end]), &bytes[bytes.len().min(end + 1)..]);
    if let Ok(call) = Other::new("/images/edits", &kind).call(Bytes::copy_from_slice(body)) {
        assert!(!call.model.is_empty() && !call.body_for(Some("another")).is_empty());
    }
    outlined(&Other::new("/images/edits", &kind), body, boundary(&kind).as_deref());
}

/// Sends the bytes as an inline PDF. Its pages can only raise the bound, however its base64 is broken into lines.
pub fn pdf(bytes: &[u8]) {
    let bound_beside_data = |data: &str| {
        let part = format!(r#"{{"type":"file","file":{{"file_data":"{}"}}}}"#, data.escape_default());
        let body = format!(r#"{{"model":"m","messages":[{{"role":"user","content":[{part}]}}]}}"#);
        let call = OpenAiChat.call(body.into()).expect("any file makes a valid request");
        call.prompt.checked_sub(data.len() as u64).expect("the bound has a token for each byte")
    };

    // The padding gives both versions the same length, and so the same budget for inflating.
    let data = BASE64_STANDARD.encode(bytes);
    let (start, end) = data.split_at(data.len().min(76));
    assert_eq!(bound_beside_data(&format!("{data}\n")), bound_beside_data(&format!("{start}\n{end}")));
}

/// Parses a quotum or LiteLLM config file. The result must have a deployment, or be an error with a message.
pub fn config(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    // A config can refer to other files, and reading some system files never finishes.
    if text.contains("/dev") || text.contains("/proc") || text.contains("/sys") {
        return;
    }
    match quotum::config::parse(text, "fuzz.yaml", &|_| None, &quotum::config::Flags::default()) {
        Ok(config) => assert!(!config.deployments.is_empty()),
        Err(error) => assert!(!error.to_string().is_empty()),
    }
}

/// Parses a provider's rate-limit headers, one per line, optionally followed by a blank line and the body of a
/// rejection. No input may raise the limit above the configured amount.
pub fn provider(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let (header_text, refusal) =
        text.split_once("\n\n").map_or((&*text, None), |(header_text, refusal)| (header_text, Some(refusal)));
    let lines = header_text.lines().filter_map(|line| line.split_once(':'));
    let headers = lines.filter_map(|(name, value)| Some((name.trim().parse().ok()?, value.trim().parse().ok()?)));
    let headers = headers.collect();
    for profile in Profile::all() {
        let builder = Limiter::builder().clock(FixedClock).deployment("gpt", [Quota::tokens(100).per_minute()]);
        let Ok(limiter) = builder.build() else { return };
        let handle = limiter.handle("gpt").expect("it is configured");
        let mark = profile.mark(&handle);
        profile.learn(&handle, mark, &headers, refusal, Claim::tokens(10));
        let mut used = 0;
        while let Ok(mut permit) = handle.try_acquire(Claim::tokens(1)) {
            permit.start();
            used += 1;
        }
        assert!((1..=100).contains(&used), "{}: {used}", profile.name);
    }
}

/// Parses three lines: a LiteLLM wildcard pattern, an upstream pattern and a requested model name. If both patterns are
/// the same, the model sent upstream must be the requested name or a prefix of it.
pub fn model(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let mut lines = text.splitn(3, '\n');
    let [pattern, upstream, requested] = [(); 3].map(|()| lines.next().unwrap_or_default());
    if let Some(wildcard) = Wildcard::new(pattern, upstream, None) {
        let _ = wildcard.upstream_model(requested);
    }
    if let Some(same) = Wildcard::new(pattern, pattern, None).filter(|_| !requested.contains('*')) {
        let sent = same.upstream_model(requested);
        assert!(sent.is_none_or(|sent| {
            let behind = sent.split_once('/').map(|(_, behind)| behind);
            requested.starts_with(&sent) || behind.is_some_and(|behind| requested.starts_with(behind))
        }));
    }
}

/// Parses a Kubernetes pod list or watch stream. Each pod that is confirmed dead must have an address and a timestamp.
pub fn kube(bytes: &[u8]) {
    let result = quotum::cluster::discovery::kube::read(bytes, 7946);
    assert!(result.listed.iter().flatten().all(|addr| addr.port() == 7946));
    for gone in result.gone {
        let Gone::Address { addr, started_by } = gone else { panic!("the API server cannot report replica ids") };
        assert!(addr.port() == 7946 && started_by.unix_ms() > 0);
    }
}

/// A state store that discards all writes.
#[derive(Debug)]
struct NullStore;

impl StateStore for NullStore {
    fn write(&mut self, _: usize, _: &[u8; PART]) -> bool {
        true
    }
}

/// Restores a state file from a previous process. A single replica that resumes from it must not admit more than the
/// limit.
pub fn state(bytes: &[u8]) {
    const LIMIT: u64 = 9_000;
    let builder = Limiter::builder().deployment("gpt", [Quota::tokens(LIMIT).per_minute()]).clock(FixedClock).seed(1);
    let limiter = builder.build().expect("a valid configuration");
    let saved = Saved::recover(bytes, [7; 16], limiter.now());
    limiter.with_ledger(|ledger, now| ledger.keep(saved, [7; 16], Box::new(NullStore), now));
    let handle = limiter.handle("gpt").expect("configured above");
    let mut taken = 0;
    for tokens in (0..14).rev().map(|bit| 1 << bit) {
        while let Ok(permit) = handle.try_acquire(Claim::tokens(tokens)) {
            permit.settle(tokens);
            taken += tokens;
        }
    }
    assert!(taken <= LIMIT, "{taken}");
}

/// Reads a file of usage records. No line may cost the record that follows it.
pub fn records(bytes: &[u8]) {
    use quotum::record_reader::{Entry, read};
    const NEXT: &[u8] = br#"{"id":"next","request_id":"next","time":"2026-12-26T07:00:00Z","outcome":"cut"}"#;
    let _ = read(bytes, |line, _| assert!((1..=bytes.len() as u64).contains(&line)));
    // The first line fixes the encoding.
    let input = [b"started\n", bytes, b"\n", NEXT].concat();
    let mut is_found = false;
    let visit = |_, entry| is_found |= matches!(entry, Entry::Record(record) if record.id == "next");
    read(&input[..], visit).expect("a slice can be read");
    assert!(is_found);
}

/// Reads a `usage.log`, continues it and rewrites it.
pub fn usage_log(bytes: &[u8]) {
    quotum::fuzz_usage_log(bytes);
}

/// Decodes a peer's messages about the usage of long windows, and passes them to a pod.
pub fn usage_message(bytes: &[u8]) {
    quotum::fuzz_usage_message(bytes);
}

/// Decodes a peer's messages about slots, and passes them to a pod.
pub fn slots_message(bytes: &[u8]) {
    quotum::fuzz_slots_message(bytes);
}

/// Decodes a message about the history of long windows.
pub fn history_message(bytes: &[u8]) {
    quotum::fuzz_history_message(bytes);
}

/// Decodes a message about a caller's debt.
pub fn debt_message(bytes: &[u8]) {
    quotum::fuzz_debt_message(bytes);
}

/// Decodes a message with a token bucket's savings.
pub fn savings_message(bytes: &[u8]) {
    quotum::fuzz_savings_message(bytes);
}

/// Decodes a message about silent members.
pub fn silence_message(bytes: &[u8]) {
    quotum::fuzz_silence_message(bytes);
}

/// Parses a JWT and a key set, and checks that a made-up signature is never accepted.
pub fn jwt(bytes: &[u8]) {
    quotum::server::fuzz_jwt(bytes);
}

/// Reads a memory limit from the kernel's files about control groups.
pub fn cgroup(bytes: &[u8]) {
    quotum::config::fuzz_cgroup(bytes);
}
