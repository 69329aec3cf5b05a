//! Planted bugs (canaries). The oracle, which checks every run, must catch each one. This shows that the simulator can
//! find real bugs.
//!
//! Bugs are injected from outside a replica, into its configuration and the messages that it sends and receives.
//! Invariant: without a canary, this module changes nothing.

use std::num::NonZeroU64;

use quotum::ledger::{WindowKind, Zone};
use quotum::{Margin, Mode, Portion, Quota};

/// Returns the quota to configure replicas with: the plan's, unless the planted bug alters it.
pub(crate) fn quota(canary: Option<Canary>, quota: Quota) -> Quota {
    let with_amount = |amount: u64, kind: WindowKind| {
        let other = Quota::new(quota.unit(), amount, quota.window().duration()).and_then(|quota| quota.of_kind(kind));
        other.unwrap_or(quota)
    };
    match (canary, quota.kind()) {
        (Some(Canary::SlicesTooLarge), kind @ WindowKind::Sliding { parts }) => {
            with_amount(quota.amount() * (u64::from(parts) + 1) / u64::from(parts), kind)
        }
        (Some(Canary::RightsLiveTooLong), WindowKind::Bucket { burst }) => {
            let longer = NonZeroU64::new(burst.get() * 3 / 2).unwrap_or(burst);
            with_amount(quota.amount(), WindowKind::Bucket { burst: longer })
        }
        (Some(Canary::NotVested), WindowKind::Day { .. }) => quota.at_once(),
        (Some(Canary::WrongMidnight), WindowKind::Day { .. }) => {
            with_amount(quota.amount(), WindowKind::Day { zone: Zone::UTC })
        }
        _ => quota,
    }
}

/// Returns the mode to configure replicas with: the plan's, unless the planted bug alters it.
pub(crate) fn mode(canary: Option<Canary>, mode: Mode) -> Mode {
    match (canary, mode) {
        (Some(Canary::AllowanceTwice), Mode::Elastic { beta }) => {
            Mode::Elastic { beta: Portion::new(beta.as_part() * 2.0).unwrap_or(beta) }
        }
        (Some(Canary::MarginForgotten), Mode::Sum { .. }) => Mode::Sum { margin: Margin::Fixed(Portion::ZERO) },
        _ => mode,
    }
}

/// One planted bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Canary {
    WindowLeak,
    ScalarMaximum,
    DroppedHits,
    DeadSpendLost,
    IncompleteList,
    NoFloor,
    NoAck,
    AckOfZero,
    AckOffByOne,
    GoneTooEarly,
    GoneOffByOne,
    ReclaimByTimeout,
    ReadyBeforeJoining,
    WaitingPodCounted,
    MinorityStops,
    KeepIgnored,
    NamesMerged,
    EmptyNameTrusted,
    CoverageClaimed,
    CoverageNotInherited,
    BucketReplaced,
    BucketEnlarged,
    SavingsDropped,
    SavingsAddedTwice,
    SavingsNotStored,
    BucketStartsEmpty,
    ShareTakenTwice,
    ReusedId,
    ShareWithoutEntitlement,
    FirstWindowAdmit,
    DoubleSettle,
    DebtForgotten,
    RequestAnsweredTwice,
    TransferWithoutDebit,
    TransferToAnother,
    TransferCountedAtEachRepeat,
    TransferUnderAnotherName,
    ChargeOffByOne,
    NoEdgeGuard,
    NoGuardAtStarts,
    AnswersLost,
    SilentRefusal,
    ClassRequestsIgnored,
    LeaksRefund,
    SlicesTooLarge,
    RightsLiveTooLong,
    CarriedAndKept,
    ReturnsLost,
    ReleaseStepTwice,
    NotVested,
    WrongMidnight,
    AllowanceGivenAway,
    AllowanceTwice,
    MarginForgotten,
    OldLimitKept,
    ShareInTwoVersions,
    SwitchInsideAWindow,
    DealtForgotten,
    CallerTransferWithoutDebit,
    CallerTransferCountedAgain,
    CallersNotListed,
    ObjectionsRemoved,
    RowsNotStored,
    NoSecondCopy,
    LoanCreditedTwice,
    LoanDropped,
    PullAnsweredEmpty,
    AgreementClaimed,
    WriterShared,
    RefundRepeated,
    TicketNotQueued,
    SlotsNotInSnapshot,
    LeavesBeforeDraining,
    SlotKeptLocally,
    SlotLeaked,
    FragmentDropped,
    WrongKey,
    PayloadDamaged,
    UsageForgotten,
    StreamNotCounted,
    SentAgain,
    ReloadSkipped,
    OutputUnderreported,
    RuleDropped,
    TeamsMerged,
    RaiseForgivesDebt,
    RetryAfterTooLong,
    RetryAfterHalved,
    RetryAfterDoubled,
    PresetKeeps,
    PresetWaits,
    NoTakeover,
    TakeoverIgnoresBalances,
    TakeoverForgetsDeparted,
    TakeoverForgetsStored,
    DamageIgnored,
    TakeoverForgetsCallers,
    TakeoverNeverTakesBack,
    ExcessOfAllowed,
    ExcessOfForgotten,
    ExcessOfDoubled,
    BudgetSpentOnBothSides,
    RefundDropped,
    PresetFailsOver,
    PresetAdmits,
    PresetEstimates,
    BurstDoubled,
    WaitCutShort,
}

impl Canary {
    /// Every planted bug with its name, its description, and the scenario that must catch it.
    pub(crate) const ALL: &[(Self, &str, &str, &str)] = &[
        (
            Self::WindowLeak,
            "window-leak",
            "a row of a closed window is merged into the current window (as in limitador)",
            "swarm",
        ),
        (Self::ScalarMaximum, "scalar-maximum", "peers' counters share one slot that is merged by maximum", "swarm"),
        (Self::DroppedHits, "dropped-hits", "published usage omits some of the admitted requests", "swarm"),
        (Self::DeadSpendLost, "dead-spend-lost", "a dead replica's usage is not passed on to peers", "swarm"),
        (Self::IncompleteList, "incomplete-list", "a newcomer joins on a list that lacks live replicas", "swarm"),
        (Self::NoFloor, "no-floor", "a newcomer may take a share of the current window", "swarm"),
        (Self::NoAck, "no-ack", "a newcomer joins without an acknowledgement from any peer", "swarm"),
        (
            Self::AckOfZero,
            "ack-of-zero",
            "an acknowledgement omits the first window in which the newcomer is a member",
            "swarm-state",
        ),
        (
            Self::AckOffByOne,
            "ack-off-by-one",
            "an acknowledgement names the last window whose members are fixed instead of the next one",
            "swarm-state",
        ),
        (
            Self::GoneTooEarly,
            "gone-too-early",
            "a death is dated to the epoch, so peers ignore the dead replica's windows",
            "swarm",
        ),
        (
            Self::GoneOffByOne,
            "gone-off-by-one",
            "a leaving replica dates its end to the last window of which it took a share",
            "swarm",
        ),
        (
            Self::ReclaimByTimeout,
            "reclaim-by-timeout",
            "a replica that is unreachable for 2 s is declared dead",
            "swarm",
        ),
        (Self::ShareTakenTwice, "share-taken-twice", "two workers of a pod each own the pod's whole share", "swarm"),
        (Self::ReusedId, "reused-id", "a restarted process uses its old id", "swarm"),
        (
            Self::ShareWithoutEntitlement,
            "share-without-entitlement",
            "a newcomer takes a share of the current window before any peer counts it as a member",
            "swarm",
        ),
        (Self::FirstWindowAdmit, "first-window-admit", "a restarted fleet spends the current window again", "swarm"),
        (Self::DoubleSettle, "double-settle", "a permit is settled twice, and therefore refunded twice", "swarm"),
        (Self::DebtForgotten, "debt-forgotten", "usage above the reservation is not charged", "swarm"),
        (
            Self::RequestAnsweredTwice,
            "request-answered-twice",
            "a replayed request for rights is served again",
            "swarm",
        ),
        (Self::TransferWithoutDebit, "gift-without-debit", "transfers are published but never debited", "swarm"),
        (Self::TransferToAnother, "gift-to-another", "a transfer to another replica is also credited locally", "swarm"),
        (
            Self::TransferCountedAtEachRepeat,
            "gift-at-each-repeat",
            "transfers are summed instead of merged by maximum, so each retransmission is credited",
            "swarm",
        ),
        (
            Self::TransferUnderAnotherName,
            "relayed-gift-twice",
            "a relayed row is attributed to the relaying replica, so its transfers count twice",
            "swarm",
        ),
        (Self::ChargeOffByOne, "charge-off-by-one", "one token less than reserved is charged", "swarm"),
        (Self::NoEdgeGuard, "no-edge-guard", "a reservation near a window's end is charged to one window only", "edge"),
        (
            Self::NoGuardAtStarts,
            "no-guard-at-starts",
            "a reservation just after a window's start is not charged to the previous window",
            "edge",
        ),
        (
            Self::ReturnsLost,
            "returns-lost",
            "quota that a pod fetched from a bucket and did not spend is lost",
            "waste",
        ),
        (Self::RetryAfterHalved, "retry-after-halved", "clients are sent back too early", "retry-after"),
        (Self::RetryAfterDoubled, "retry-after-doubled", "clients are sent back too late", "retry-after"),
        (Self::AnswersLost, "answers-lost", "a member never replies to newcomers", "swarm"),
        (Self::SilentRefusal, "silent-refusal", "a request is rejected although the replica has enough quota", "swarm"),
        (
            Self::ClassRequestsIgnored,
            "class-requests-ignored",
            "a request for a class's quota gets no reply",
            "swarm-classes",
        ),
        (Self::LeaksRefund, "refund-lost", "a refund is lost", "swarm"),
        (
            Self::SlicesTooLarge,
            "slices-too-large",
            "each slice of a sliding window admits amount / parts instead of amount / (parts + 1)",
            "sliding",
        ),
        (Self::RightsLiveTooLong, "expired-rights", "a bucket's rights live longer than its burst allows", "bucket"),
        (
            Self::CarriedAndKept,
            "carried-and-kept",
            "rights received in one slice of a bucket are also counted in the next slice",
            "bucket",
        ),
        (
            Self::ReleaseStepTwice,
            "instalment-twice",
            "each step of a daily quota's gradual release is allocated to two workers of a pod",
            "day",
        ),
        (
            Self::NotVested,
            "not-vested",
            "a daily quota is fully available at midnight instead of being released gradually",
            "day",
        ),
        (Self::WrongMidnight, "wrong-midnight", "days start at midnight UTC instead of local midnight", "day"),
        (
            Self::AllowanceGivenAway,
            "allowance-given-away",
            "a replica also transfers its elastic allowance, which is not backed by rights",
            "elastic",
        ),
        (Self::AllowanceTwice, "allowance-twice", "a share's elastic allowance is credited twice", "elastic"),
        (Self::MarginForgotten, "margin-forgotten", "mode sum does not hold back its margin", "sum-alone"),
        (Self::OldLimitKept, "old-limit-kept", "one replica keeps enforcing the old limit", "limit-change"),
        (
            Self::ShareInTwoVersions,
            "two-versions",
            "a replica takes a share under both the old and the new version of a limit",
            "limit-change",
        ),
        (
            Self::SwitchInsideAWindow,
            "switch-inside",
            "a replica switches limits in mid-window and takes a share under the new version",
            "limit-change",
        ),
        (
            Self::DealtForgotten,
            "dealt-forgotten",
            "replicas forget what they have allocated of a limit when its windows change",
            "changes",
        ),
        (
            Self::CallerTransferWithoutDebit,
            "caller-gift-without-debit",
            "a transfer of a caller's rights announces more than was debited",
            "swarm-callers",
        ),
        (
            Self::CallerTransferCountedAgain,
            "caller-gift-at-each-repeat",
            "transfers of a caller's rights are summed instead of merged by maximum",
            "swarm-callers",
        ),
        (
            Self::CallersNotListed,
            "callers-not-listed",
            "a leaving replica does not send its handoff target the callers that it allocated shares to",
            "swarm-callers",
        ),
        // Bugs in the replication of usage, which counts per-caller windows longer than a minute.
        (
            Self::ObjectionsRemoved,
            "objections-removed",
            "a pod accepts every proposal, even if its own usage no longer fits its share",
            "budgets",
        ),
        (Self::RowsNotStored, "rows-not-stored", "a pod acknowledges a peer's usage without storing it", "budgets"),
        (Self::NoSecondCopy, "no-second-copy", "acquire returns before a second pod has the reservation", "budgets"),
        (Self::LoanCreditedTwice, "loan-credited-twice", "a loan is credited twice", "budgets"),
        (Self::LoanDropped, "loan-dropped", "a loan is acknowledged but not credited", "budgets"),
        (
            Self::PullAnsweredEmpty,
            "pull-answered-empty",
            "a new pod or a survivor is told that it already has all usage",
            "budgets",
        ),
        (
            Self::AgreementClaimed,
            "agreement-claimed",
            "a status claims the receiver's members, and hides usage that is not settled",
            "budgets",
        ),
        (Self::WriterShared, "writer-shared", "a pod stores all peers' usage under one writer id", "budgets"),
        (Self::RefundRepeated, "refund-repeated", "a budget's refund is applied twice", "budgets"),
        // Bugs in limits on requests in flight.
        (Self::TicketNotQueued, "ticket-not-queued", "a pod acknowledges a peer's ticket without queueing it", "slots"),
        (Self::SlotsNotInSnapshot, "slots-not-in-snapshot", "a new pod is not told of running requests", "slots"),
        (Self::LeavesBeforeDraining, "leaves-before-draining", "a pod leaves while it has requests running", "slots"),
        (Self::SlotKeptLocally, "slot-kept-locally", "a freed slot goes to the same pod's next request", "slots"),
        (Self::SlotLeaked, "slot-leaked", "a request whose client hangs up keeps its slot", "slots"),
        // Bugs for the simulation of whole pods. Most are injected by decrypting, altering and re-encrypting a gossip
        // datagram between two pods.
        (
            Self::TransferCountedAtEachRepeat,
            "pods-frame-counted-twice",
            "a repeated frame is counted again, so its transfers add up",
            "pods-swarm",
        ),
        (
            Self::TransferToAnother,
            "pods-gift-to-another",
            "whole pods: a transfer to another replica is also credited locally",
            "pods-swarm",
        ),
        (
            Self::TransferWithoutDebit,
            "pods-gift-without-debit",
            "whole pods: transfers are never debited",
            "pods-swarm",
        ),
        (Self::DoubleSettle, "pods-double-settle", "whole pods: a permit is settled twice", "pods-swarm"),
        (
            Self::FragmentDropped,
            "pods-fragment-dropped",
            "a roster that lacks its last fragments is accepted as complete",
            "pods-swarm",
        ),
        (Self::WrongKey, "pods-wrong-key", "one pod encrypts with a gossip key that no peer has", "pods-swarm"),
        (
            Self::PayloadDamaged,
            "pods-payload-damaged",
            "one byte of every frame from one pod is corrupted before encryption",
            "pods-swarm",
        ),
        (
            Self::TransferUnderAnotherName,
            "pods-relayed-without-id",
            "whole pods: a relayed row is encoded as the sender's own",
            "pods-upgrade",
        ),
        // Bugs in the pods' proxies.
        (
            Self::UsageForgotten,
            "http-usage-forgotten",
            "a response is settled with zero usage, whatever the upstream counts",
            "pods-http",
        ),
        (
            Self::StreamNotCounted,
            "http-stream-not-counted",
            "a stream whose caller disconnects is charged only for its prompt",
            "pods-http-cut",
        ),
        (Self::SentAgain, "http-sent-again", "a request is sent again after its upstream timed out", "pods-http-slow"),
        // Bugs around lost pods: two in rollouts, and then at least one for each rule of skipping.
        (Self::ReadyBeforeJoining, "lost-ready-early", "a pod is ready while it waits for a dead one", "lost-keep"),
        (
            Self::WaitingPodCounted,
            "lost-waiting-counted",
            "peers leave a share to a pod that has not joined",
            "lost-keep",
        ),
        (Self::MinorityStops, "lost-minority-stops", "a pod without a majority takes no share", "whole-limit"),
        (Self::ReclaimByTimeout, "lost-without-majority", "any pod writes off any other after 2 s", "whole-limit"),
        (Self::KeepIgnored, "lost-keep-ignored", "pods with lost_pods: keep reclaim shares too", "lost-keep"),
        // Bugs in fleets with several sites.
        (Self::NamesMerged, "sites-names-merged", "a silent site's pods count as absent", "sites-keep"),
        (Self::EmptyNameTrusted, "sites-empty-name", "a new pod does not wait for an empty name", "sites-keep"),
        // Bugs in the history of long windows.
        (Self::CoverageClaimed, "days-coverage-claimed", "a pod claims to know all earlier usage", "days"),
        (Self::CoverageNotInherited, "days-coverage-lost", "a new pod never adopts a peer's coverage", "days"),
        // Bugs in keeping a bucket's tokens.
        (Self::BucketReplaced, "bucket-replaced", "a changed amount starts a second, empty bucket", "bucket-life"),
        (Self::BucketEnlarged, "bucket-enlarged", "a changed bucket holds 1% more than its amount", "changes-held"),
        (Self::SavingsDropped, "bucket-savings-dropped", "a leaving pod's savings are lost", "bucket-life"),
        (Self::SavingsAddedTwice, "bucket-savings-twice", "a leaving pod's savings count twice", "bucket-life"),
        (Self::SavingsNotStored, "bucket-savings-not-stored", "a state file has no savings", "bucket-life"),
        (Self::BucketStartsEmpty, "bucket-starts-empty", "a new fleet takes no earlier refills", "bucket-life"),
        // Bugs in the isolation of tenants.
        (
            Self::ReloadSkipped,
            "tenants-reload-skipped",
            "one pod keeps its first files, revoked keys included",
            "tenants",
        ),
        (Self::OutputUnderreported, "tenants-output-underreported", "only 10% of each output is charged", "tenants"),
        (Self::RuleDropped, "tenants-rule-dropped", "only the first rule of the callers file applies", "tenants"),
        (Self::TeamsMerged, "tenants-teams-merged", "all keys are charged to one team", "tenants"),
        (Self::RaiseForgivesDebt, "tenants-raise-forgives", "a raised limit forgets its debts", "tenants-debts"),
        (Self::RetryAfterTooLong, "tenants-retry-after", "every 429 has a retry-after of one minute", "tenants"),
        // Bugs in the presets, and in providers' buckets.
        (Self::PresetKeeps, "preset-keeps", "whole_limit selects lost_pods: keep", "life"),
        (Self::PresetWaits, "preset-waits", "whole_limit selects first_window: wait", "life"),
        (Self::PresetFailsOver, "preset-fails-over", "never_exceed selects lost_pods: failover", "pods-http-never"),
        (Self::PresetAdmits, "preset-admits", "never_exceed selects first_window: admit", "pods-http-never"),
        (Self::PresetEstimates, "preset-estimates", "never_exceed selects reserve: auto", "pods-http-never"),
        (Self::NoTakeover, "pods-takeover-off", "whole pods: whole_limit takes nothing over", "pods-http-whole"),
        (Self::ExcessOfAllowed, "pods-excess-allowed", "whole pods: a limit admits 10% too much", "pods-http-whole"),
        (Self::BurstDoubled, "jobs-burst-doubled", "a bucket holds twice as much as the provider's", "jobs"),
        (Self::BurstDoubled, "tenants-burst-doubled", "a bucket holds twice as much as the provider's", "tenants"),
        // Bugs in the takeover.
        (Self::NoTakeover, "takeover-off", "the default selects lost_pods: keep", "whole-limit"),
        (Self::TakeoverIgnoresBalances, "takeover-ignores-balances", "peers seem to hold nothing", "whole-limit"),
        (Self::TakeoverForgetsDeparted, "takeover-forgets-departed", "ended pods' usage is unknown", "whole-limit"),
        (Self::TakeoverForgetsStored, "takeover-forgets-stored", "a state file has no usage", "whole-limit"),
        (Self::DamageIgnored, "damage-ignored", "a damaged state file counts as a missing one", "whole-limit"),
        (Self::TakeoverForgetsCallers, "takeover-forgets-callers", "callers' reports have no usage", "whole-limit"),
        (Self::TakeoverNeverTakesBack, "takeover-keeps-surplus", "debts are not repaid after a return", "whole-limit"),
        // An excess of a tenth in each term of the judge's first rule.
        (Self::ExcessOfAllowed, "excess-allowed", "a day admits 10% more than its amount", "whole-limit"),
        (Self::ExcessOfForgotten, "excess-forgotten", "a restart admits 110% of what it forgets", "whole-limit"),
        (Self::ExcessOfDoubled, "excess-doubled", "a cut-off pod admits 110% of its share", "whole-limit"),
        (Self::BudgetSpentOnBothSides, "excess-budget", "each side of a cut spends a whole budget", "whole-limit"),
        (Self::RefundDropped, "refund-dropped", "a response's unused reservation stays charged", "whole-limit"),
        (Self::PresetFailsOver, "never-fails-over", "never_exceed selects lost_pods: failover", "never-exceed"),
        (Self::FirstWindowAdmit, "never-admits-first", "never_exceed selects first_window: admit", "never-exceed"),
        (
            Self::AnswersLost,
            "never-answers-lost",
            "under never_exceed, a member never replies to newcomers",
            "never-exceed",
        ),
        // A bug in waiting.
        (Self::WaitCutShort, "jobs-wait-cut-short", "a queued request gives up after a tenth of its wait", "jobs"),
    ];

    /// Returns whether this bug is planted by giving replicas a wrong quota, while the checks use the correct one.
    pub(crate) const fn is_configured(self) -> bool {
        matches!(self, Self::SlicesTooLarge | Self::RightsLiveTooLong | Self::NotVested | Self::WrongMidnight)
    }

    pub(crate) fn name(self) -> &'static str {
        Self::ALL.iter().find(|(canary, ..)| *canary == self).map_or("", |(_, name, ..)| name)
    }

    /// Returns the planted bug (canary) with this name.
    pub(crate) fn named(name: &str) -> Option<Self> {
        Self::ALL.iter().find(|(_, known, ..)| *known == name).map(|(canary, ..)| *canary)
    }
}
