//! How many tokens a provider counts for a request.

use quotum::layer::parts::{Counted, Counting};

/// Returns the count once the response has ended.
pub(super) fn counted(counting: Counting, [prompt, output, max_tokens]: [u64; 3]) -> u64 {
    match counting.counted {
        Counted::Used | Counted::Held => prompt + output * counting.output,
        Counted::Asked => prompt + max_tokens * counting.output,
        Counted::Larger => prompt.max(max_tokens),
    }
}

/// Returns the tokens that the provider reserves while a request is in flight, beyond its final count.
pub(super) fn held(counting: Counting, tokens @ [prompt, _, max_tokens]: [u64; 3]) -> u64 {
    if counting.counted == Counted::Held { (prompt + max_tokens).saturating_sub(counted(counting, tokens)) } else { 0 }
}
