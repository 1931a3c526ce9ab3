//! Splits with real engines and scans of several pages. The simulation and `smoke` have the crashes during a split.

use futures::TryStreamExt;
use quorate::client::Kv;
use quorate::client::kv::{ScanOptions, WriteOptions};
use quorate::types::request::Operation;
use quorate::types::{Key, KeyRange};

use crate::support::{self, Rig, run};

const KEYS: usize = 400;
const PAGE_KEYS: u32 = 97;

#[tokio::test(flavor = "multi_thread")]
async fn a_scan_continues_after_splits_and_a_kill_of_all_nodes() {
    let mut rig = Rig::start(support::SMALL_LOG).await;
    let kv = Kv::new(rig.client(&[0, 1, 2]));
    let keys: Vec<Key> = (0..KEYS).map(|number| format!("constant/{number:03}").into()).collect();
    for some in keys.chunks(100) {
        let puts = some.iter().map(|key| Operation::Put { key: key.clone(), value: "1".into() });
        kv.write(Vec::new(), puts.collect(), WriteOptions::default()).await.unwrap();
    }
    let writers = support::write(&rig.nodes, "split/", 7);
    let mut pages =
        kv.scan(ScanOptions { page_keys: PAGE_KEYS, ..ScanOptions::of(KeyRange::of_prefix(b"constant/")) });
    let mut items = pages.try_next().await.unwrap().unwrap().items;
    assert_eq!(items.len(), PAGE_KEYS as usize);

    run(&rig.endpoints(), "shard split --at constant/050 --at constant/250 --at split/r --timeout 60s").await;
    rig.processes.kill_all().unwrap();
    rig.processes.start_all().unwrap();
    support::wait_acknowledged(&writers, 50, "after the restart").await;

    while let Some(page) = pages.try_next().await.unwrap() {
        items.extend(page.items);
    }
    assert_eq!(Vec::from_iter(items.into_iter().map(|item| item.key)), keys);
    support::stop_and_verify(writers, &rig.nodes).await;
}
