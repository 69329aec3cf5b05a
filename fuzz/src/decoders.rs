//! The decoders of what comes from outside, over the network and in files, each with what must hold of any bytes.
//!
//! Knows how bytes become something. Must not know where they came from: the fuzzer makes them
//! up, `tests/corpus.rs` reads and changes those that it kept. The invariant of every function:
//! it returns.

use bytes::Bytes;
use quotum::cluster::KeyRing;
use quotum::cluster::fragment::{Assembled, Assembler, MAX_SPLIT};
use quotum::cluster::frame::{Frames, MAX_PAYLOAD};
use quotum::cluster::inbox::{Content, Inbox};
use quotum::cluster::wire::{self, OLDEST_WIRE_VERSION, WIRE_VERSION};
use quotum::config::pattern::Wildcard;
use quotum::layer::parts::{Abridged, MAX_INLINE, Profile, boundary, outline};
use quotum::layer::{
    AnthropicMessages, Dialect, Estimate, OpenAiChat, OpenAiCompletions, OpenAiEmbeddings, OpenAiResponses, Other,
    ReadUsage, Report, Tokenizer,
};
use quotum::ledger::{
    Contact, Directory, Gone, Keep, Message, PART, ReplicaId, RosterSettings, Saved, Slot, Timestamp,
};
use quotum::{Claim, Clock, Limiter, Quota};

const NOW: Timestamp = Timestamp::from_unix_ms(1_763_856_065_000);
const US: ReplicaId = ReplicaId::from_bits(1 << 80);
const PEER: ReplicaId = ReplicaId::from_bits(2 << 80);

/// The key with which the corpus is sealed.
pub fn keys() -> KeyRing {
    KeyRing::of([1; 32])
}

/// A datagram as it arrives, and then the same bytes as a payload that a key holder sealed: the
/// second reaches what lies behind the seal.
pub fn frame(bytes: &[u8]) {
    let mut inbox = Inbox::new(Frames::new(keys(), "test", US));
    let opened = inbox.receive(&mut bytes.to_vec(), NOW);
    if let Ok(received) = opened {
        assert_ne!(received.contact.from, US, "nobody else is us");
    }
    let payload = &bytes[..bytes.len().min(MAX_PAYLOAD)];
    for version in OLDEST_WIRE_VERSION..=WIRE_VERSION {
        let mut sealed = Frames::new(keys(), "test", PEER).seal(version, Some(US), NOW, None, [7; 24], payload);
        if let Ok(received) = inbox.receive(&mut sealed, NOW) {
            assert_eq!(received.contact, Contact { from: PEER, sent_at: NOW, echo: None });
            if let Content::Messages(messages) = received.content {
                assert!(!payload.is_empty() || messages.is_empty());
            }
        }
    }
}

/// Payloads of several senders, one after another: each is a byte of who and of which version,
/// two of how long, and itself. What comes out is never longer than what can be sent.
pub fn fragment(bytes: &[u8]) {
    let (mut assembler, mut rest, mut now) = (Assembler::default(), bytes, NOW);
    while let Some(([who, high, low], behind)) = rest.split_first_chunk::<3>() {
        let length = usize::from(u16::from_be_bytes([*high, *low])).min(behind.len());
        let (payload, left) = behind.split_at(length);
        rest = left;
        now = now.next();
        let (from, version) = (ReplicaId::from_bits((who & 0x7f).into()), OLDEST_WIRE_VERSION + (who >> 7));
        if let Ok(Assembled::Whole(_, whole)) = assembler.accept(from, version, payload, now) {
            assert!(whole.len() <= MAX_SPLIT.max(payload.len()));
        }
    }
}

/// A clock that stands still.
struct Still;

impl Clock for Still {
    fn now(&self) -> Timestamp {
        NOW
    }
}

/// Messages of a key holder, in each version: rows, requests for rights, rosters. What is
/// understood is written again in the same bytes, or in another version with the same
/// meaning, and a ledger that hears it goes on. That it may lie, and what that costs, is in
/// SECURITY.md.
pub fn row(bytes: &[u8]) {
    for version in OLDEST_WIRE_VERSION..=WIRE_VERSION {
        let Ok(messages) = wire::decode(version, PEER, bytes) else { continue };
        for other in OLDEST_WIRE_VERSION..=WIRE_VERSION {
            let mut again = Vec::new();
            wire::encode(other, PEER, &messages, &mut again);
            // Older versions have no place for what was added since.
            let said = messages.iter().filter_map(|message| match message {
                message if other > 2 => Some(message.clone()),
                Message::RequestFor(_, request) => Some(Message::Request(*request)),
                Message::Row(_) | Message::Request(_) | Message::Roster(_) => Some(message.clone()),
                _ => None,
            });
            assert_eq!(wire::decode(other, PEER, &again), Ok(said.collect()));
            // From version 3 on a reader skips what it does not know.
            assert!(other != version || again == bytes || version > 2);
        }
        hear(messages);
    }
}

fn hear(messages: Vec<Message>) {
    let quota = Quota::tokens(100).per_minute();
    let builder = Limiter::builder().clock(Still).deployment("gpt", [quota]).classes("gpt", [("prod", 1)]);
    let Ok(limiter) = builder.build() else { return };
    let slot = Slot { node: "us".into(), addr: ([10, 0, 0, 1], 7946).into(), exclusive: true };
    let settings = RosterSettings { directory: Directory::Name, ..RosterSettings::default() };
    limiter.attach(US, slot, settings, std::time::Duration::from_millis(100)).expect("it joins once");
    limiter.with_ledger(|ledger, now| {
        ledger.handle_contact(Contact { from: PEER, sent_at: NOW, echo: Some(NOW) }, now);
        messages.into_iter().for_each(|message| ledger.handle_message(PEER, message, now));
        ledger.handle_tick(now);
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

/// A request or an answer of an API, whole or one event of a stream.
pub fn usage(bytes: &[u8]) {
    // What is read of a long answer is what it says, wherever it was cut on its way.
    let (first, second) = bytes.split_at(bytes.len() / 3);
    let mut abridged = Abridged::default();
    abridged.push(first);
    abridged.push(second);
    assert!(abridged.text().len() <= bytes.len() + 1);
    assert_eq!(OpenAiChat.report(abridged.text()), OpenAiChat.report(bytes));
    let dialects: [&dyn Dialect; 5] =
        [&OpenAiChat, &OpenAiCompletions, &OpenAiEmbeddings, &OpenAiResponses, &AnthropicMessages];
    for dialect in dialects {
        let event = dialect.event(bytes);
        let _ = dialect.text_bytes(bytes);
        for report in [dialect.report(bytes), event.report] {
            let Report::Told(tally) = report else { continue };
            if let Some(usage) = tally.usage() {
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

/// A body that blanks make large: its outline is read and edited like the whole of it.
fn outlined(dialect: &dyn Dialect, bytes: &[u8], boundary: Option<&str>) {
    let body = Bytes::from([bytes, &[b' '; MAX_INLINE + 1]].concat());
    let Ok((outline, bulk)) = outline(&body, boundary) else { return };
    assert!(bulk.pieces(outline.clone()).concat() == body);
    let Ok((call, prompt)) = dialect.read_outline(outline, &bulk) else { return };
    let edited = bulk.pieces(call.body_for(Some("another"))).concat();
    // A form whose first line is not its boundary may be read differently.
    if boundary.is_none_or(|boundary| bytes.starts_with(format!("--{boundary}\r\n").as_bytes())) {
        let (whole, expected) = dialect.read(body).expect("its outline was read");
        assert!(prompt == expected && call.model == whole.model && edited == whole.body_for(Some("another")));
    }
}

/// A form, after a line with its content type: it names a model or not, and takes another one.
pub fn form(bytes: &[u8]) {
    let end = bytes.iter().position(|byte| *byte == b'\n').unwrap_or(bytes.len());
    let (kind, body) = (String::from_utf8_lossy(&bytes[..end]), &bytes[bytes.len().min(end + 1)..]);
    if let Ok(call) = Other::new("/images/edits", &kind).call(Bytes::copy_from_slice(body)) {
        assert!(!call.model.is_empty() && !call.body_for(Some("another")).is_empty());
    }
    outlined(&Other::new("/images/edits", &kind), body, boundary(&kind).as_deref());
}

/// A config file, ours or LiteLLM's: understood or refused with a place, and shown without secrets.
pub fn config(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    // It may name files, and some of those of a machine never end.
    if text.contains("/dev") || text.contains("/proc") || text.contains("/sys") {
        return;
    }
    match quotum::config::parse(text, "fuzz.yaml", &|_| None, &quotum::config::Flags::default()) {
        Ok(config) => assert!(!config.deployments.is_empty()),
        Err(error) => assert!(!error.to_string().is_empty()),
    }
}

/// What an answer says of a provider's limits: its headers, a line each, and behind an empty line the text of a refusal. Whatever it
/// is, no more is let through than is configured.
pub fn provider(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let (head, refusal) = text.split_once("\n\n").map_or((&*text, None), |(head, refusal)| (head, Some(refusal)));
    let lines = head.lines().filter_map(|line| line.split_once(':'));
    let headers = lines.filter_map(|(name, value)| Some((name.trim().parse().ok()?, value.trim().parse().ok()?)));
    let headers = headers.collect();
    for profile in Profile::all() {
        let builder = Limiter::builder().clock(Still).deployment("gpt", [Quota::tokens(100).per_minute()]);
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

/// A pattern of LiteLLM's file, a line behind it the upstream's, and behind that a caller's name of a model. Where both
/// patterns are one, what the upstream is told is what the caller said, or its beginning.
pub fn model(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let mut lines = text.splitn(3, '\n');
    let [pattern, upstream, asked] = [(); 3].map(|()| lines.next().unwrap_or_default());
    if let Some(wildcard) = Wildcard::new(pattern, upstream, None) {
        let _ = wildcard.upstream_model(asked);
    }
    if let Some(same) = Wildcard::new(pattern, pattern, None).filter(|_| !asked.contains('*')) {
        let told = same.upstream_model(asked);
        assert!(told.is_none_or(|told| {
            let behind = told.split_once('/').map(|(_, behind)| behind);
            asked.starts_with(&told) || behind.is_some_and(|behind| asked.starts_with(behind))
        }));
    }
}

/// An API server's list of pods, and the lines of a watch: a proof names an address that a pod had, and an instant.
pub fn kube(bytes: &[u8]) {
    let answer = quotum::cluster::discovery::kube::read(bytes, 7946);
    assert!(answer.listed.iter().flatten().all(|addr| addr.port() == 7946));
    for gone in answer.gone {
        let Gone::Address { addr, started_by } = gone else { panic!("an API server knows no ids of replicas") };
        assert!(addr.port() == 7946 && started_by.unix_ms() > 0);
    }
}

/// Forgets what it is told to keep.
#[derive(Debug)]
struct Nowhere;

impl Keep for Nowhere {
    fn write(&mut self, _: usize, _: &[u8; PART]) -> bool {
        true
    }
}

/// The state that another process left: a process that goes on with it, alone, has at most one limit.
pub fn state(bytes: &[u8]) {
    const LIMIT: u64 = 9_000;
    let saved = Saved::read(bytes, [7; 16]);
    let builder = Limiter::builder().deployment("gpt", [Quota::tokens(LIMIT).per_minute()]).clock(Still).seed(1);
    let limiter = builder.build().expect("a valid configuration");
    limiter.with_ledger(|ledger, now| ledger.keep(saved, [7; 16], Box::new(Nowhere), now));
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
