//! The rules for elections that depend on how openraft's timers and leases work.

use std::time::Duration;

use quorate::types::NodeId;
use tokio::time::sleep;

use super::test_group::{TestGroup, in_virtual_time};

#[test]
fn a_quiet_group_sends_no_pre_vote() {
    in_virtual_time(1, async {
        let mut test_group = TestGroup::of(3).await;
        test_group.put(&[1, 2, 3], "key", 1, 0).await;
        sleep(Duration::from_secs(5)).await;
        let before = test_group.network.vote_requests();
        sleep(Duration::from_secs(60)).await;
        assert_eq!(test_group.network.vote_requests(), before, "followers have asked for votes");
    });
}

#[test]
fn a_quarantined_replica_does_not_lead_when_it_gets_a_permit() {
    in_virtual_time(2, async {
        let test_group = TestGroup::of(3).await;
        test_group.make_lead(1).await;
        sleep(Duration::from_secs(1)).await;
        let quarantined = [2, 3].map(|node| test_group.test_replica(node));
        quarantined.iter().for_each(|replica| replica.group.refuse_leadership());
        test_group.network.disconnect(&[1], &[2, 3]);
        sleep(Duration::from_secs(10)).await;
        assert_eq!(quarantined.map(|replica| replica.leads()), [None; 2], "a quarantined replica leads");
    });
}

/// With two voters, the successor needs the vote of the leader itself.
#[test]
fn a_transfer_of_the_leadership_needs_no_timeout() {
    for voters in [2, 3] {
        in_virtual_time(voters, async {
            let test_group = TestGroup::of(voters).await;
            test_group.make_lead(1).await;
            for (from, to) in [(1, 2), (2, 1)] {
                sleep(Duration::from_secs(5)).await;
                test_group.test_replica(from).group.transfer_leader(Some(NodeId(to))).await.unwrap();
                sleep(Duration::from_millis(50)).await;
                assert!(test_group.test_replica(to).leads().is_some(), "{:?}", test_group.views());
            }
        });
    }
}
