//! How many tokens a provider counts for a request.

use quotum::layer::parts::{Counted, Counting};

use crate::load::arrivals::Tokens;

/// Returns the count once the response has ended.
pub(super) fn counted(counting: Counting, tokens: Tokens) -> u64 {
    let Tokens { prompt, output, max_tokens } = tokens;
    match counting.counted {
        Counted::Used | Counted::Held => prompt + output * counting.output,
        Counted::Asked => prompt + max_tokens * counting.output,
        Counted::Larger => prompt.max(max_tokens),
    }
}

/// Returns the tokens that the provider reserves while a request is in flight, beyond its final count.
pub(super) fn held(counting: Counting, tokens: Tokens) -> u64 {
    if counting.counted != Counted::Held {
        return 0;
    }

    (tokens.prompt + tokens.max_tokens).saturating_sub(counted(counting, tokens))
}
