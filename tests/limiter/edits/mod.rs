//! One edit to a running configuration. Afterwards light traffic is served, and spent quota stays spent.

mod pods;
mod restarts;

use std::time::Duration;

use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::RngSeed;
use quotum::Quota;
use quotum::ledger::{LostPods, Timestamp, WindowKind, Zone};

use self::pods::{Method, Owner, Pods, START};
use crate::size::{cases, size};

const AMOUNT: u64 = 12_000;
const LOST_PODS: [LostPods; 3] = [LostPods::Keep, LostPods::Reclaim, LostPods::Failover];
const METHODS: [Method; 3] = [Method::Reload, Method::Rollout, Method::Restart];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    Minute,
    Sliding,
    Bucket,
    Hour,
    SlidingHour,
    DailyBucket,
    Day,
    DayAtOnce,
    DayElsewhere,
    Month,
}

impl Kind {
    fn all_of(owner: Owner) -> Vec<Self> {
        use Kind::*;
        match owner {
            Owner::Deployment => {
                vec![Minute, Sliding, Bucket, Hour, SlidingHour, DailyBucket, Day, DayAtOnce, DayElsewhere]
            }
            Owner::Caller => vec![Minute, Sliding, Bucket, Hour, SlidingHour, DailyBucket, Day, DayElsewhere, Month],
            Owner::Budget => vec![Hour, SlidingHour, DailyBucket, Day, DayElsewhere, Month],
        }
    }

    fn quota(self, amount: u64) -> Quota {
        let (tokens, hour) = (Quota::tokens(amount), Duration::from_secs(3_600));
        match self {
            Self::Minute => tokens.per_minute(),
            Self::Sliding => tokens.per_minute().of_kind(WindowKind::SLIDING).unwrap(),
            Self::Bucket => tokens.per_minute().bucket(amount),
            Self::Hour => tokens.per(hour),
            Self::SlidingHour => tokens.per(hour).of_kind(WindowKind::SLIDING).unwrap(),
            Self::DailyBucket => tokens.per(24 * hour).bucket(amount),
            Self::Day => tokens.per_day(Zone::UTC),
            Self::DayAtOnce => tokens.per_day(Zone::UTC).at_once(),
            Self::DayElsewhere => tokens.per_day(Zone::offset(7_200).unwrap()),
            Self::Month => tokens.per_month(Zone::UTC),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Edit {
    Amount(u64),
    Kind(Kind),
    Add(Kind),
    Remove(Kind),
}

#[derive(Clone, Copy, Debug)]
struct Case {
    owner: Owner,
    kind: Kind,
    edit: Edit,
    method: Method,
    lost_pods: LostPods,
    pods: usize,
    start_s: u64,
}

impl Case {
    /// Returns the limits before and after the edit. A second limit is too large to reject anything.
    fn quotas(self) -> [Vec<Quota>; 2] {
        let own = self.kind.quota(AMOUNT);
        match self.edit {
            Edit::Amount(amount) => [vec![own], vec![self.kind.quota(amount)]],
            Edit::Kind(kind) => [vec![own], vec![kind.quota(AMOUNT)]],
            Edit::Add(kind) => [vec![own], vec![own, kind.quota(100 * AMOUNT)]],
            Edit::Remove(kind) => [vec![own, kind.quota(100 * AMOUNT)], vec![own]],
        }
    }

    fn start(self) -> Pods {
        Pods::new(self.pods, self.lost_pods, self.owner, &self.quotas()[0], START + 1_000 * self.start_s)
    }

    /// Returns the time from which docs/internals/algorithm.md (sections 6 and 20) promises service after this edit.
    fn usable_from(self, now_ms: u64) -> u64 {
        let after = &self.quotas()[1];
        let has_short_window = after.iter().any(|quota| quota.window().duration().as_secs() <= 60);
        match (self.owner, self.method, self.edit) {
            (Owner::Caller, Method::Restart, _) | (Owner::Caller, Method::Rollout, Edit::Kind(_) | Edit::Add(_))
                if has_short_window =>
            {
                now_ms + 60_000
            }
            (Owner::Deployment, Method::Rollout | Method::Restart, Edit::Kind(new) | Edit::Add(new)) => {
                new.quota(AMOUNT).grid().window_at(Timestamp::from_unix_ms(now_ms)).end().unix_ms()
            }
            _ => now_ms,
        }
    }

    fn serves_light_traffic(self) -> Result<(), String> {
        let mut pods = self.start();
        assert!(pods.send(0, 100), "{self:?}");
        pods.apply(&self.quotas()[1], self.method);
        let now_ms = pods.fleet.now_ms;
        // The pauses reach the next slice, the next minute, and the next release of a long window.
        for pause_ms in [self.usable_from(now_ms) - now_ms, 0, 15_000, 60_000, 600_000] {
            pods.fleet.pass(pause_ms);
            pods.fleet.run(20);
            if let Some(pod) = pods.running.clone().into_iter().find(|pod| !pods.send(*pod, 10)) {
                return Err(format!("process {pod} rejects after {} ms", pods.fleet.now_ms - now_ms));
            }
        }
        Ok(())
    }

    /// Returns whether docs/guarantees-reference.md or docs/failures.md allows the sum of the limits before and after.
    fn may_add_up(self) -> bool {
        let takes_over = self.lost_pods != LostPods::Keep;
        let is_short = self.kind.quota(AMOUNT).window().duration().as_secs() <= 60;
        match (self.owner, self.method, self.edit) {
            // A long fixed window that replaces a short one counts from zero.
            (Owner::Deployment, Method::Reload, Edit::Kind(new)) => {
                takes_over && is_short && matches!(new, Kind::Hour | Kind::Day | Kind::DayAtOnce | Kind::DayElsewhere)
            }
            (_, _, Edit::Kind(_)) => true,
            // Callers' short windows are not stored.
            (Owner::Caller, Method::Restart, _) => takes_over && is_short,
            _ => false,
        }
    }

    fn keeps_spent_quota(self) -> Result<(), String> {
        let mut pods = self.start();
        let (began, [before, after]) = (pods.fleet.now_ms, self.quotas());
        let spent = pods.drain(100);
        pods.apply(&after, self.method);
        let total = spent + pods.drain(100);
        let [old, new] = [before[0], after[0]].map(|quota| most(quota, began, pods.fleet.now_ms));
        let allowed = if self.may_add_up() { old + new } else { old.max(new) };
        if spent > 0 && total <= allowed {
            Ok(())
        } else {
            Err(format!("{spent} before the edit, and {total} of {allowed}"))
        }
    }
}

/// Returns what a limit allows between two times that are less than a minute apart.
fn most(quota: Quota, from_ms: u64, to_ms: u64) -> u64 {
    let window_ms = quota.window().duration().as_millis() as u64;
    match quota.kind() {
        WindowKind::Bucket { burst } => burst.get() + quota.amount() * (to_ms - from_ms) / window_ms,
        WindowKind::Fixed => quota.amount() * (1 + to_ms / window_ms - from_ms / window_ms),
        _ => quota.amount(),
    }
}

fn case() -> impl Strategy<Value = Case> {
    let limit = select(&[Owner::Deployment, Owner::Deployment, Owner::Caller, Owner::Budget]).prop_flat_map(|owner| {
        let kind = || select(Kind::all_of(owner));
        let amount = select(&[AMOUNT / 2, AMOUNT, AMOUNT + 100, 2 * AMOUNT]);
        let edit = prop_oneof![
            2 => amount.prop_map(Edit::Amount),
            1 => kind().prop_map(Edit::Kind),
            1 => kind().prop_map(Edit::Add),
            1 => kind().prop_map(Edit::Remove),
        ];
        (Just(owner), kind(), edit)
    });
    let case = (limit, select(&METHODS), select(&LOST_PODS), select(&[1, 3]), 1..60_u64).prop_map(
        |((owner, kind, edit), method, lost_pods, pods, start_s)| Case {
            owner,
            kind,
            edit,
            method,
            lost_pods,
            pods,
            start_s,
        },
    );
    case.prop_filter("a limit is repeated, or one pod is rolled out", |case| {
        let window = |quota: &Quota| (quota.window(), quota.kind().name());
        let is_repeated = |quotas: &Vec<Quota>| matches!(&quotas[..], [a, b] if window(a) == window(b));
        !case.quotas().iter().any(is_repeated)
            && case.edit != Edit::Kind(case.kind)
            && (case.pods > 1 || case.method != Method::Rollout)
    })
}

#[test]
fn pods_with_state_find_a_callers_quota_after_a_rollout_within_one_window() {
    // The start time decides the replicas' ids, and so which of them hold the caller's limit.
    for start_s in cases((52..=58).rev()) {
        let (owner, kind, edit) = (Owner::Caller, Kind::Minute, Edit::Add(Kind::DailyBucket));
        let case = Case { owner, kind, edit, method: Method::Rollout, lost_pods: LostPods::Keep, pods: 3, start_s };
        assert_eq!(case.serves_light_traffic(), Ok(()), "{case:?}");
    }
}

#[test]
fn removing_a_long_limit_leaves_the_minute_of_the_same_unit_usable() {
    for (removed, pods) in [(Kind::DayAtOnce, 1), (Kind::Day, 3), (Kind::DailyBucket, 3)] {
        let (owner, kind, edit) = (Owner::Deployment, Kind::Minute, Edit::Remove(removed));
        let case = Case { owner, kind, edit, method: Method::Reload, lost_pods: LostPods::Keep, pods, start_s: 1 };
        assert_eq!(case.serves_light_traffic(), Ok(()), "{case:?}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: size(12, 400), rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn light_traffic_is_served_after_an_edit(case in case()) {
        prop_assert_eq!(case.serves_light_traffic(), Ok(()));
    }

    #[test]
    fn spent_quota_stays_spent_after_an_edit(case in case()) {
        prop_assert_eq!(case.keeps_spent_quota(), Ok(()));
    }

    #[test]
    fn a_changed_number_of_slots_is_usable_and_holds(
        before in 1..8_u32,
        after in 1..8_u32,
        method in select(&METHODS),
        lost_pods in select(&LOST_PODS),
    ) {
        let quotas = [Kind::Minute.quota(AMOUNT)];
        let mut pods = Pods::new(3, lost_pods, Owner::Deployment, &quotas, START + 1_000);
        // A pod that stops has ended its requests.
        let held = Some(pods.slot(0, before).unwrap()).filter(|_| method == Method::Reload);
        pods.apply(&quotas, method);
        let taken = Vec::from_iter((0..9).filter_map(|turn| pods.slot(pods.running[turn % 3], after)).chain(held));
        prop_assert_eq!(taken.len(), after as usize);
    }
}
