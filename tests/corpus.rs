//! Replay of the fuzz corpus, plus random mutations of it. No decoder of external input may panic, hang or accept
//! impossible values.

#![cfg(all(feature = "server", feature = "kube"))]
#![allow(missing_docs)]

use std::fs;
use std::path::Path;

use proptest::prelude::*;
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};

#[allow(dead_code, unreachable_pub, reason = "the fuzzer uses the rest")]
#[path = "../fuzz/src/decoders.rs"]
mod decoders;
#[path = "support/size.rs"]
mod size;

fn corpus(target: &str) -> Vec<Vec<u8>> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/corpus").join(target);
    let mut paths: Vec<_> = fs::read_dir(&folder).unwrap().map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    assert!(paths.len() >= 10, "{} has fewer than 10 inputs", folder.display());
    paths.iter().map(|path| fs::read(path).unwrap()).collect()
}

/// A fuzzer-style mutation of an input.
#[derive(Clone, Debug)]
enum Mutation {
    Set(prop::sample::Index, u8),
    Cut(prop::sample::Index),
    Repeat(prop::sample::Index, prop::sample::Index),
    Insert(prop::sample::Index, Vec<u8>),
}

fn mutation() -> impl Strategy<Value = Mutation> {
    let index = any::<prop::sample::Index>;
    prop_oneof![
        4 => (index(), any::<u8>()).prop_map(|(at, byte)| Mutation::Set(at, byte)),
        1 => index().prop_map(Mutation::Cut),
        1 => (index(), index()).prop_map(|(from, to)| Mutation::Repeat(from, to)),
        2 => (index(), prop::collection::vec(any::<u8>(), 1..9)).prop_map(|(at, bytes)| Mutation::Insert(at, bytes)),
    ]
}

fn mutate(mut bytes: Vec<u8>, mutations: &[Mutation]) -> Vec<u8> {
    for mutation in mutations {
        if bytes.is_empty() {
            break;
        }
        match mutation {
            Mutation::Set(at, byte) => {
                let at = at.index(bytes.len());
                bytes[at] = *byte;
            }
            Mutation::Cut(at) => bytes.truncate(at.index(bytes.len())),
            Mutation::Repeat(from, to) => {
                let (from, to) = (from.index(bytes.len()), to.index(bytes.len()));
                bytes.extend_from_within(from.min(to)..from.max(to));
            }
            Mutation::Insert(at, more) => {
                let at = at.index(bytes.len());
                bytes.splice(at..at, more.iter().copied());
            }
        }
    }
    bytes
}

fn replay_and_mutate(target: &str, decode: fn(&[u8])) {
    let corpus = corpus(target);
    corpus.iter().for_each(|bytes| decode(bytes));
    let config = Config { cases: size::size(200, 2_000), failure_persistence: None, ..Config::default() };
    let mut runner = TestRunner::new_with_rng(config, TestRng::deterministic_rng(RngAlgorithm::ChaCha));
    let inputs = (any::<prop::sample::Index>(), prop::collection::vec(mutation(), 1..8));
    let result = runner.run(&inputs, |(which, mutations)| {
        decode(&mutate(which.get(&corpus).clone(), &mutations));
        Ok(())
    });
    result.unwrap_or_else(|error| panic!("{target}: {error}"));
}

#[test]
fn any_datagram_is_decrypted_or_counted() {
    replay_and_mutate("frame", decoders::frame);
}

#[test]
fn any_fragments_are_reassembled_or_dropped() {
    replay_and_mutate("fragment", decoders::fragment);
}

#[test]
fn any_authenticated_message_is_decoded_or_rejected() {
    replay_and_mutate("row", decoders::row);
}

#[test]
fn any_config_file_is_parsed_or_rejected() {
    replay_and_mutate("config", decoders::config);
}

#[test]
fn any_api_server_response_is_parsed_or_ignored() {
    replay_and_mutate("kube", decoders::kube);
}

#[test]
fn any_parsed_model_name_comes_from_the_request() {
    replay_and_mutate("model", decoders::model);
}

#[test]
fn any_line_of_usage_records_is_read_or_reported() {
    replay_and_mutate("records", decoders::records);
}

#[test]
fn any_aws_event_stream_is_forwarded_unchanged() {
    replay_and_mutate("aws_events", decoders::aws_events);
}

#[test]
fn any_pdf_is_counted_or_guessed() {
    replay_and_mutate("pdf", decoders::pdf);
}

#[test]
fn any_form_names_a_model_or_none() {
    replay_and_mutate("form", decoders::form);
}

#[test]
fn any_reported_usage_is_parsed_or_distrusted() {
    replay_and_mutate("usage", decoders::usage);
}

#[test]
fn any_persisted_state_grants_at_most_the_limit() {
    replay_and_mutate("state", decoders::state);
}

#[test]
fn provider_limit_never_raises_the_configured_limit() {
    replay_and_mutate("provider", decoders::provider);
}

#[test]
fn any_usage_log_is_read_and_can_be_continued() {
    replay_and_mutate("usage_log", decoders::usage_log);
}

#[test]
fn any_debt_message_is_decoded_or_rejected() {
    replay_and_mutate("debt_message", decoders::debt_message);
}

#[test]
fn any_savings_message_is_decoded_or_rejected() {
    replay_and_mutate("savings_message", decoders::savings_message);
}

#[test]
fn any_history_message_is_decoded_or_rejected() {
    replay_and_mutate("history_message", decoders::history_message);
}

#[test]
fn any_silence_message_is_decoded_or_rejected() {
    replay_and_mutate("silence_message", decoders::silence_message);
}

#[test]
fn any_slots_message_is_decoded_or_rejected() {
    replay_and_mutate("slots_message", decoders::slots_message);
}

#[test]
fn any_usage_message_is_decoded_or_rejected() {
    replay_and_mutate("usage_message", decoders::usage_message);
}

#[test]
fn any_jwt_without_a_real_signature_is_rejected() {
    replay_and_mutate("jwt", decoders::jwt);
}

#[test]
fn any_cgroup_files_give_a_limit_or_none() {
    replay_and_mutate("cgroup", decoders::cgroup);
}
