//! The clocks and bounds from which the searches are built.

use super::fleet::Bounds;

/// Clock errors in ms for each pod address, at the tolerated maximum of 2 s. The first clock is fast, and the next two
/// are slow.
pub const FAST_FIRST: [i64; 4] = [2_000, -2_000, -2_000, 2_000];

/// Clock errors in ms for each pod address, at the tolerated maximum of 2 s. The second clock is fast, and the others
/// are slow.
pub const SLOW_FIRST: [i64; 4] = [-2_000, 2_000, -2_000, -2_000];

/// Search bounds with two processes and every kind of event except transfers.
pub const TWO: Bounds = Bounds {
    cold: 0,
    warm: 0,
    lives: 2,
    alive: 2,
    crashes: 1,
    leaves: 1,
    proofs: 1,
    gives_up: true,
    transfers: 0,
    reuses: true,
    newest: false,
    cut: &[],
    early_messages: true,
    old_messages: true,
    repeats_lookup: true,
    reaches: &[],
    instants: &[0, 1, 2, 3],
};

/// Search bounds for restarts: three processes in total and at most two at a time, starting with one.
pub const RESTART: Bounds = Bounds {
    cold: 1,
    lives: 3,
    leaves: 0,
    gives_up: false,
    newest: true,
    early_messages: false,
    repeats_lookup: false,
    instants: &[0, 1, 3],
    ..TWO
};

/// Two members and one newcomer.
pub const NEWCOMER: Bounds = Bounds {
    cold: 2,
    warm: 2,
    lives: 3,
    alive: 3,
    leaves: 0,
    early_messages: false,
    repeats_lookup: false,
    instants: &[0, 3],
    ..TWO
};

/// Two members and two newcomers. Each newcomer reaches a different member, and they do not reach each other.
pub const CROSSED: Bounds = Bounds {
    cold: 4,
    warm: 2,
    lives: 4,
    alive: 4,
    gives_up: false,
    newest: true,
    cut: &[(1, 2), (2, 1), (0, 3), (3, 0), (2, 3), (3, 2)],
    early_messages: false,
    old_messages: false,
    repeats_lookup: false,
    instants: &[0, 3],
    ..TWO
};

/// Two members and one newcomer, with one crash and one graceful leave.
pub const JOINT: Bounds = Bounds { leaves: 1, newest: true, old_messages: false, ..NEWCOMER };

/// One member, and two new pods that a stale DNS cache may not list yet. No address is reused.
pub const ROLLOUT: Bounds = Bounds {
    cold: 1,
    warm: 1,
    lives: 3,
    alive: 3,
    gives_up: false,
    reuses: false,
    newest: true,
    old_messages: false,
    repeats_lookup: false,
    instants: &[0, 3],
    ..TWO
};

/// Like `ROLLOUT`, but the member through which the new pods join (their sponsor) crashes instead of leaving. It may
/// restart at its old address, which the DNS cache still lists.
pub const SPONSOR_RESTARTS: Bounds =
    Bounds { alive: 2, leaves: 0, proofs: 0, reuses: true, instants: &[0, 2, 3], ..ROLLOUT };

/// All events combined: four processes, three at a time, and every message ever sent.
pub const EVERYTHING: Bounds = Bounds { lives: 4, alive: 3, crashes: 2, leaves: 1, proofs: 3, transfers: 3, ..TWO };
