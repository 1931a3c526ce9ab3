//! The findings of a run against an in-memory store, for tests of the evaluation and the report.

use std::time::Duration;

use crate::chaos::evaluation::{Findings, LeaderChange};
use crate::chaos::fault::Kind;
use crate::chaos::gaps::InjectedFault;
use crate::mix;
use crate::mix::model::{Model, StoreFault};
use crate::mix::{Mix, final_reads};
use crate::observed::Moment;

/// Runs the mixed workload against the store in virtual time and invents one fault.
pub async fn findings(store_fault: StoreFault, seed: u64) -> Findings {
    let target = Model::new(store_fault, seed).target();
    let options = mix::Options { seed, ..mix::Options::default() };
    let mix = Mix::start(&target, &options).expect("the options are valid");
    assert!(mix.wait_acknowledged(1_500, Duration::from_secs(600)).await);
    let history = mix.stop().await;
    let ended = target.moment();
    let limit = Duration::from_secs(60);
    let finals = final_reads(&target, &history, options.clients, limit).await;
    Findings {
        seed,
        nodes: ["n1", "n2", "n3"].map(str::to_owned).to_vec(),
        duration: Duration::from_micros(ended.0),
        prefix: String::new(),
        history,
        finals: finals.expect("the model answers"),
        faults: vec![InjectedFault {
            kind: Kind::Kill,
            what: "kill n1".to_owned(),
            began: Moment(ended.0 / 4),
            ended: Moment(ended.0 / 2),
        }],
        changes: Vec::new(),
        leaders: vec![LeaderChange { at: Moment(0), shard: "s1".to_owned(), node: Some(0) }],
        healed: ended,
        ended,
        violations: Vec::new(),
        failure: None,
        interrupted: false,
        late: Duration::ZERO,
        skipped_faults: 0,
    }
}
