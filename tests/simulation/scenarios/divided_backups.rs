//! A backup that reads one shard in several ranges has one moment, in simulated time.

use std::collections::BTreeMap;

use quorate::env::clock::Clock;
use quorate::types::KeyRange;
use tokio::time::sleep;

use crate::contention::SETTLED;
use crate::levels::simulated;
use crate::simulation::bank::{ACCOUNTS, Bank, take_accounts};
use crate::simulation::cluster::EPOCH_MS;
use crate::simulation::copies::{reader, restored};
use crate::time_limits::{NODES, PATIENCE, target, wait};

#[test]
fn a_divided_backup_has_the_sum_of_the_accounts_beside_transfers() {
    simulated(async |cluster| {
        let clock = Clock::virtual_from(EPOCH_MS, 0);
        sleep(SETTLED).await;
        let target = target(cluster, &clock);
        let bank = Bank::start(&target);
        wait(PATIENCE, || bank.transfers() > 0).await;

        for node in 0..NODES.len() {
            let reader = reader(&target, node);
            let recovery = reader.recovery().await.unwrap();
            let survey = reader.snapshots.survey(&KeyRange::ALL).await.unwrap();
            assert_eq!(survey.shards.len(), 1);

            // A range that is read at a later moment then has other balances.
            let transfers = bank.transfers();
            wait(PATIENCE, || bank.transfers() >= transfers + ACCOUNTS).await;
            let files = reader.back_up(&recovery, survey, None).await.unwrap();
            assert!(files.len() > 1, "the shard was not divided");

            let records: u64 = files.iter().map(|(file, _)| file.records).sum();
            assert_eq!(records, ACCOUNTS);
            assert_eq!(take_accounts(&mut restored(BTreeMap::new(), files)), None);
        }
    });
}
