//! Tests for a caller's limit that is raised during a window.

use proptest::collection::vec;

use super::*;

proptest::proptest! {
    /// `before` lists requests under the old limit, each with its replica and the number of messages delivered after it.
    /// So the raise can also overtake recalls and rejections.
    #[test]
    fn a_fleet_serves_all_of_a_raised_limit(
        replicas in 2..6_usize,
        before in vec((0..6_usize, 0..5_usize), 0..12),
        after in vec(0..6_usize, 1..4),
        raise in 1..8_u64,
    ) {
        let mut world = World::new(replicas, 6);
        for (replica, delivered) in before {
            world.request(replica % replicas, 7, 1, WAIT);
            for _ in 0..delivered {
                if !world.messages.is_empty() {
                    world.deliver(0);
                }
            }
        }
        world.limit += raise;
        for replica in after.iter().cycle().take(world.limit as usize) {
            let admission = world.request(replica % replicas, 7, 1, WAIT);
            world.deliver_all();
            let is_rejected = matches!(admission, Admission::Denied(_));
            proptest::prop_assert!(!is_rejected || world.held.len() as u64 == world.limit, "{admission:?}");
        }
        proptest::prop_assert_eq!(world.held.len() as u64, world.limit);
    }
}
