//! Tests of the tokenizer's upper bound.

use proptest::prelude::*;

use super::*;

fn bound(tokenizer: Tokenizer, text: &str) -> u64 {
    tokenizer.bound(text, &mut { MAX_COUNTED })
}

#[test]
fn tokenizer_is_chosen_by_model_name() {
    for (name, expected) in [
        ("gpt-4o", Tokenizer::O200k),
        ("gpt-4o-mini-2024-07-18", Tokenizer::O200k),
        ("gpt-4.1-nano", Tokenizer::O200k),
        ("gpt-5", Tokenizer::O200k),
        ("gpt-5.2-codex", Tokenizer::O200k),
        ("o1", Tokenizer::O200k),
        ("o3-mini", Tokenizer::O200k),
        ("o4-mini", Tokenizer::O200k),
        ("ft:gpt-4.1-2025-04-14:org::x", Tokenizer::O200k),
        ("gpt-4", Tokenizer::Cl100k),
        ("gpt-4-turbo", Tokenizer::Cl100k),
        ("gpt-3.5-turbo-0125", Tokenizer::Cl100k),
        ("ft:gpt-3.5-turbo:org::x", Tokenizer::Cl100k),
        ("text-embedding-3-large", Tokenizer::Cl100k),
        // Names that only resemble OpenAI's, and other vendors' models.
        ("gpt-4.9", Tokenizer::Bytes),
        ("gpt-50", Tokenizer::Bytes),
        ("gpt-6", Tokenizer::Bytes),
        ("o10", Tokenizer::Bytes),
        ("gpt-oss-120b", Tokenizer::Bytes),
        ("my-gpt-4o", Tokenizer::Bytes),
        ("claude-sonnet-4-5", Tokenizer::Bytes),
        ("llama-3", Tokenizer::Bytes),
        ("", Tokenizer::Bytes),
    ] {
        assert_eq!(Tokenizer::of_model(name), expected, "{name}");
    }
}

/// The expected counts are from OpenAI's cookbook, "How to count tokens with tiktoken".
#[cfg(feature = "tokenizer")]
#[test]
fn counts_match_the_cookbook() {
    for (text, tokens) in [("antidisestablishmentarianism", 6), ("2 + 2 = 4", 7), ("お誕生日おめでとう", 9)] {
        assert_eq!(Tokenizer::Cl100k.count(text), tokens, "{text}");
    }
    assert_eq!(Tokenizer::Cl100k.count("tiktoken is great!"), 6);
}

#[cfg(feature = "tokenizer")]
#[test]
fn special_tokens_are_counted_as_ordinary_text() {
    for text in ["<|endoftext|>", "<|im_start|>", "<|endofprompt|>"] {
        assert!(Tokenizer::O200k.count(text) > 1 && Tokenizer::Cl100k.count(text) > 1, "{text}");
    }
}

#[cfg(feature = "tokenizer")]
#[test]
fn prose_has_far_fewer_tokens_than_bytes() {
    let prose = include_str!("../../../docs/internals/algorithm.md");
    assert!(bound(Tokenizer::O200k, prose) * 3 < prose.len() as u64);
}

#[test]
fn text_beyond_the_budget_is_counted_in_bytes() {
    let word = " word";
    let text = word.repeat(1_000);
    let mut left = text.len() / 2;
    let half = Tokenizer::O200k.bound(&text, &mut left);
    assert!(half > text.len() as u64 / 2 && half <= text.len() as u64, "{half}");
    assert!(left < CHUNK_BYTES, "{left}");
    assert_eq!(Tokenizer::O200k.bound(&text, &mut 0), text.len() as u64);
}

#[test]
fn non_ascii_text_uses_more_of_the_budget() {
    for (word, times) in [("word", 1), ("слов", NON_ASCII_WEIGHT)] {
        let (text, mut left) = (word.repeat(CHUNK_BYTES / word.len()), MAX_COUNTED);
        Tokenizer::O200k.bound(&text, &mut left);
        assert_eq!(MAX_COUNTED - left, CHUNK_BYTES * times, "{word}");
    }
}

/// Generates texts that tokenize badly: runs of one letter, whitespace, combining marks and mixed scripts.
fn texts() -> impl Strategy<Value = String> {
    let piece = prop_oneof![
        any::<String>(),
        "[a-zA-Z0-9 ]{0,80}",
        r"[ \t\r\n]{0,40}",
        "[\u{300}-\u{36f}\u{4e00}-\u{4eff}\u{600}-\u{6ff}\u{1f600}-\u{1f64f}]{0,40}",
        (any::<char>(), 1usize..6_000).prop_map(|(one, times)| String::from_iter(std::iter::repeat_n(one, times))),
        Just("<|endoftext|>".to_owned()),
    ];
    prop::collection::vec(piece, 0..6).prop_map(|pieces| pieces.concat())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn bound_is_between_token_count_and_byte_count(text in texts()) {
        for tokenizer in [Tokenizer::O200k, Tokenizer::Cl100k, Tokenizer::Bytes] {
            let bound = bound(tokenizer, &text);
            prop_assert!(bound <= text.len() as u64);
            // Compare with the count of the unsplit text, which is how the upstream counts.
            prop_assert!(bound >= tokenizer.count(&text) as u64, "{bound} < {}", tokenizer.count(&text));
        }
    }

    #[test]
    fn chunking_loses_nothing(text in texts()) {
        let (mut rest, mut pieces) = (&*text, Vec::new());
        while !rest.is_empty() {
            let (piece, after) = rest.split_at(end_of_chunk(rest));
            prop_assert!(!piece.is_empty() && piece.len() <= CHUNK_BYTES);
            pieces.push(piece);
            rest = after;
        }
        prop_assert_eq!(pieces.concat(), text);
    }
}
