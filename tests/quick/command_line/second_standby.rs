//! A standby whose source is closed for a promotion.

use super::loads::sender_of;
use super::*;

use quorate::standby::run::{Ended, Run};
use quorate::standby::source::Source;
use quorate::standby::target::Target;
use quorate::standby_record::{Closure, ClosureStage};
use quorate::types::standby::CLOSURE_SETTING;
use quorate::types::{ClusterId, Timestamp};

const OWN: ClusterId = ClusterId([8; 16]);
const OTHER: ClusterId = ClusterId([9; 16]);

#[tokio::test(start_paused = true)]
async fn a_run_ends_without_progress_once_the_promotion_of_another_standby_is_decided() {
    for (promoted, stage, expected) in [
        (OTHER, ClosureStage::Closed, None),
        (OWN, ClosureStage::Promoting, None),
        (OTHER, ClosureStage::Promoting, Some(Ended::OtherStandbyPromoted)),
        (OTHER, ClosureStage::Promoted, Some(Ended::OtherStandbyPromoted)),
    ] {
        let source = Cluster::new();
        source.store("k", "v");
        let closure = Closure { standby: promoted.to_string(), id: "1".to_owned(), stage };
        source.state().placement.internal_settings.insert(CLOSURE_SETTING.to_owned(), closure.encode());

        let standby = Cluster::new();
        let copied = (Source::new(sender_of(&source)), fake::cluster_id());
        let mut run = Run::start(copied, Target::new(sender_of(&standby))).await.unwrap();
        run.end_after_other_promotion(OWN);

        assert_eq!(run.next().await, Ok(expected), "{closure:?}");
        assert_eq!(run.progress().complete == Timestamp::ZERO, expected.is_some(), "{closure:?}");
    }
}
